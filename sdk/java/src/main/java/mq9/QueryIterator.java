package mq9;

import java.util.List;

/** The messages of a query, up to the one that is the newest at the first request. */
final class QueryIterator extends BatchIterator<Message> {
    private final QueryPages pages;
    private long countLeft;
    private long endId = Long.MAX_VALUE;
    private boolean isComplete;

    QueryIterator(QueryPages pages, QueryOptions options) {
        this.pages = pages;
        countLeft = options.<Number>get("limit", Long.MAX_VALUE).longValue();
    }

    @Override
    List<Message> read() {
        if (isComplete) {
            return null;
        }
        Wire.Batch page = pages.read();
        endId = page.endId() != null ? page.endId() : Math.min(endId, page.lastMsgId());
        pages.endAt(endId);
        List<Message> messages =
                page.messages().stream()
                        .filter(each -> each.msgId() <= endId)
                        .limit(countLeft)
                        .toList();
        countLeft -= messages.size();
        isComplete = countLeft == 0 || page.next() == null || pages.fromId > endId;
        return messages;
    }
}
