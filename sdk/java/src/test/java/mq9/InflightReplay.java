package mq9;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;

/** Replays events on the state machine of a consumer, and returns what it answers to each. */
final class InflightReplay {
    private final InflightMessages inflight;
    private final Map<Long, Message> messages = new HashMap<>();

    private InflightReplay(int limit, int workers) {
        inflight = new InflightMessages(limit, workers);
    }

    static List<Object> replay(List<Object> args) {
        InflightReplay replay =
                new InflightReplay(
                        ((Long) args.get(0)).intValue(), ((Long) args.get(1)).intValue());
        List<Object> answers = new ArrayList<>();
        for (Object each : (List<?>) args.get(2)) {
            List<?> event = (List<?>) each;
            long nowNs = (long) (((Number) event.get(1)).doubleValue() * 1e9);
            List<Long> ids = ((List<?>) event.get(2)).stream().map(Long.class::cast).toList();
            Object answer = replay.apply((String) event.get(0), nowNs, ids);
            answers.add(
                    Arrays.asList(answer, replay.inflight.window(), replay.inflight.fetchSize()));
        }
        return answers;
    }

    private Object apply(String name, long nowNs, List<Long> ids) {
        return switch (name) {
            case "fetch" -> fetch(nowNs, ids);
            case "next" -> {
                Message message = inflight.next(nowNs);
                yield message == null ? null : message.msgId();
            }
            case "handled" -> inflight.onHandled(messages.get(ids.get(0)), nowNs);
            case "kept" -> {
                inflight.onKept(ids.get(0), nowNs);
                yield null;
            }
            case "returned" -> {
                Lease lease = inflight.onReturned(ids.get(0), nowNs);
                yield lease == null ? null : lease.fence;
            }
            case "lost" -> inflight.onLost(ids.get(0));
            case "acknowledged" -> acknowledge();
            case "stalled" -> pairs(inflight.stopWaiting(nowNs));
            default ->
                    pairs(
                            inflight.clearUnfinished().stream()
                                    .sorted(Comparator.comparing(InflightMessages.Returned::msgId))
                                    .toList());
        };
    }

    private List<Long> fetch(long nowNs, List<Long> ids) {
        inflight.onFetchSent();
        String fence =
                ids.stream()
                        .map(String::valueOf)
                        .collect(Collectors.joining(", ", "f(", ids.size() == 1 ? ",)" : ")"));
        Lease lease =
                new Lease("box", "g", Duration.ofSeconds(30), fence, (id, reason) -> {}, nowNs, 1);
        List<Message> fetched = new ArrayList<>();
        for (long id : ids) {
            Message message = Json.as(Map.of("msg_id", id), WireMessage.class).message();
            messages.put(id, message);
            fetched.add(message);
        }
        return inflight.add(fetched, lease, nowNs).stream().map(Message::msgId).toList();
    }

    private List<List<Long>> acknowledge() {
        List<List<Long>> batches =
                inflight.pendingAcks().values().stream()
                        .map(batch -> batch.stream().map(Message::msgId).toList())
                        .toList();
        batches.forEach(batch -> batch.forEach(inflight::onAcknowledged));
        return batches;
    }

    private static List<List<Object>> pairs(List<InflightMessages.Returned> messages) {
        return messages.stream().map(each -> List.<Object>of(each.fence(), each.msgId())).toList();
    }
}
