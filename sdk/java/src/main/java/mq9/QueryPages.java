package mq9;

import java.time.Duration;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/** The pages of a query. All matching messages before {@code fromId} have been read. */
final class QueryPages {
    static final int COUNT_MAX = 1000; // of one reply
    private static final int LIMIT_DEFAULT = 100;
    // A broker up to 0.8 has searched at least so many ids when it stops without a result.
    private static final int IDS_OF_EMPTY_PAGE = 50_000;

    long fromId;
    // The last page has not moved fromId. An older broker gives the same reply at the end of the
    // mailbox as at the limit of its search.
    boolean isStalled;

    private final Commands client;
    private final String mailAddress;
    private final Map<String, Object> fields;
    private boolean ignoresFromId;

    QueryPages(Commands client, String mailAddress, QueryOptions options) {
        this.client = client;
        this.mailAddress = mailAddress;
        fields = new LinkedHashMap<>(options.fields);
        fields.putIfAbsent("limit", COUNT_MAX);
        fields.put("paged", true);
        fromId = Math.max(options.get("from_id", 1L), 1);
    }

    /** Reads pages until the limit is reached, or the mailbox ends. */
    static List<Message> firstMessages(Commands client, String mailAddress, QueryOptions options) {
        int limit = options.get("limit", LIMIT_DEFAULT);
        Map<String, Object> fields = new LinkedHashMap<>(options.fields);
        List<Message> messages = new ArrayList<>();
        while (true) {
            Wire.Batch page = client.queryPage(mailAddress, fields);
            messages.addAll(page.messages());
            if (page.next() == null || messages.size() >= limit) {
                return List.copyOf(messages);
            }
            fields.put("from_id", page.next());
            fields.put("limit", limit - messages.size());
        }
    }

    /** Names the end of a loop, up to which the broker keeps replaced messages. */
    void endAt(long endId) {
        fields.put("end_id", endId);
    }

    /** Returns the next page, which can be empty, and moves behind it. */
    Wire.Batch read() {
        long firstId = fromId;
        fields.put("from_id", firstId);
        Wire.Batch page = client.queryPage(mailAddress, fields);
        List<Message> messages =
                page.messages().stream().filter(each -> each.msgId() >= firstId).toList();
        ignoresFromId = messages.size() < page.messages().size();
        if (page.next() != null) {
            fromId = page.next();
        } else if (page.lastMsgId() != null) {
            fromId = Math.max(firstId, page.lastMsgId() + 1);
        } else if (!messages.isEmpty()) {
            fromId = messages.getLast().msgId() + 1;
        }
        isStalled = fromId == firstId;
        return new Wire.Batch(messages, page.lease(), page.next(), page.lastMsgId(), page.endId());
    }

    /** Whether a message with the tags follows. Unlike QUERY, FETCH searches to the end. */
    boolean hasLaterMessage() {
        FetchOptions options = new FetchOptions().numMsgs(1).maxWait(Duration.ZERO);
        options.deliver("from_id").fromId(fromId).set("tags", fields.get("tags"));
        return !client.fetchLeased(mailAddress, options).messages().isEmpty();
    }

    /** Moves behind the ids that a stalled page has certainly covered. */
    void skipEmptyPage() {
        if (ignoresFromId) {
            throw Mq9Exception.invalidRequest("reading further needs a broker of 0.2 or later");
        }
        fromId += IDS_OF_EMPTY_PAGE;
    }
}
