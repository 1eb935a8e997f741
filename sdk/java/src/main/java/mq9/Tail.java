package mq9;

import java.time.Instant;
import java.util.Comparator;
import java.util.List;

/**
 * A position in a mailbox, and all messages after it.
 *
 * <p>A FETCH without a group returns the messages from a position on, the most urgent first,
 * limited in number and size. A reply clearly below the limits contains all messages. A reply near
 * the limits may lack less urgent messages with smaller ids. Then the tail reads with QUERY, which
 * returns messages in order of their ids.
 */
final class Tail extends BatchIterator<Message> {
    private static final int COUNT_MAX = 1000;
    private static final int COMPLETE_BELOW =
            2 << 20; // bytes; the size limit did not cut a smaller reply

    private final Commands client;
    private final String mailAddress;
    private final FetchOptions start = new FetchOptions().numMsgs(COUNT_MAX).maxWait(Consumer.WAIT);
    private final QueryOptions query = new QueryOptions().limit(COUNT_MAX);
    private final Backoff pauses = new Backoff();

    Tail(Commands client, String mailAddress, WatchOptions options) {
        this.client = client;
        this.mailAddress = mailAddress;
        start.fields.putAll(options.fields);
        query.set("tags", options.get("tags", null)).set("since", options.get("from_time", null));
    }

    @Override
    List<Message> read() {
        while (true) {
            try {
                List<Message> messages = readOnce();
                pauses.reset();
                return messages;
            } catch (Mq9Exception.UnavailableError unavailable) {
                if (!unavailable.isRetryable()) {
                    throw unavailable;
                }
                Connection.log(
                        "cannot read " + Wire.publicAddress(mailAddress) + "; retrying",
                        unavailable);
                Event.sleep(pauses.next());
            }
        }
    }

    private void continueAfter(long msgId) {
        start.fields.remove("from_time");
        start.deliver("from_id").fromId(msgId + 1);
    }

    private List<Message> readOnce() {
        if (start.get("deliver", "").equals("latest")) {
            // An id, so that the tail misses no message between the first two reads.
            continueAfter(client.mailboxInfo(mailAddress).lastMsgId());
        }
        Wire.Batch batch = client.fetchLeased(mailAddress, start);
        List<Message> messages = batch.messages();
        if (messages.isEmpty()) {
            return messages;
        }
        if (messages.size() >= COUNT_MAX || batch.sizeBytes() >= COMPLETE_BELOW) {
            long first = start.get("from_id", 0L);
            List<Message> page =
                    client.query(mailAddress, query).stream()
                            .filter(message -> message.msgId() >= first)
                            .toList();
            messages = page.isEmpty() ? messages : page;
        }
        messages = messages.stream().sorted(Comparator.comparing(Message::msgId)).toList();
        Message last = messages.get(messages.size() - 1);
        Instant since = last.createTime();
        continueAfter(last.msgId());
        query.since(since);
        return messages;
    }
}
