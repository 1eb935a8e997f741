package mq9;

import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/** The pages of a query. All matching messages before {@code fromId} have been read. */
final class QueryPages {
    static final int COUNT_MAX = 1000; // of one reply
    private static final int LIMIT_DEFAULT = 100;

    long fromId;

    private final Commands client;
    private final String mailAddress;
    private final Map<String, Object> fields;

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
        fields.put("from_id", fromId);
        Wire.Batch page = client.queryPage(mailAddress, fields);
        fromId = page.next() != null ? page.next() : Math.max(fromId, page.lastMsgId() + 1);
        return page;
    }
}
