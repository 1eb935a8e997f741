package mq9;

import java.util.List;
import java.util.SortedMap;
import java.util.TreeMap;

/**
 * A position in a mailbox, and all messages after it.
 *
 * <p>The tail waits with FETCH. Its reply has the most urgent messages first and can be cut, so it
 * can lack messages with smaller ids. The position moves behind it only if its ids follow the
 * position without a gap, or the broker confirms that none is missing. Otherwise the tail reads
 * with QUERY until it has caught up.
 */
final class Tail extends BatchIterator<Message> {
    private final Commands client;
    private final String mailAddress;
    private final FetchOptions start =
            new FetchOptions().numMsgs(QueryPages.COUNT_MAX).maxWait(Consumer.WAIT);
    private final Backoff pauses = new Backoff();
    private QueryPages pages;
    private boolean isBehind; // The last page has ended before the end of the mailbox.

    Tail(Commands client, String mailAddress, WatchOptions options) {
        this.client = client;
        this.mailAddress = mailAddress;
        start.fields.putAll(options.fields);
        pages = pagesFromStart();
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

    private List<Message> readOnce() {
        if (start.get("deliver", "").equals("latest")) {
            // An id, so that the tail misses no message between the first two reads.
            moveTo(client.mailboxInfo(mailAddress).lastMsgId() + 1);
        }
        SortedMap<Long, Message> fetched = new TreeMap<>();
        if (isBehind) {
            return readPage(fetched);
        }
        Wire.Batch batch = client.fetchLeased(mailAddress, start);
        for (Message message : batch.messages()) {
            fetched.put(message.msgId(), message);
        }
        if (fetched.isEmpty()) {
            return List.of();
        }
        if (fetched.firstKey() < pages.fromId) {
            // A FETCH from beyond the end gets the next new message, as in a recreated mailbox.
            moveTo(fetched.firstKey());
        }
        boolean hasGaps = fetched.lastKey() - pages.fromId + 1 != fetched.size();
        if (hasGaps && batch.lastMsgId() == null) {
            return readPage(fetched);
        }
        moveTo(fetched.lastKey() + 1);
        return List.copyOf(fetched.values());
    }

    /** Returns the next page, with the fetched messages that have left it meanwhile. */
    private List<Message> readPage(SortedMap<Long, Message> fetched) {
        Wire.Batch page = pages.read();
        isBehind = page.next() != null;
        SortedMap<Long, Message> messages = new TreeMap<>(fetched.headMap(pages.fromId));
        for (Message message : page.messages()) {
            if (!message.task.isEmpty()) {
                message.task = Wire.publicAddress(message.mailAddress) + "/" + message.task;
            }
            messages.putIfAbsent(message.msgId(), message);
        }
        moveTo(pages.fromId);
        return List.copyOf(messages.values());
    }

    private void moveTo(long fromId) {
        start.fields.remove("from_time");
        start.deliver("from_id").fromId(fromId);
        pages = pagesFromStart();
    }

    private QueryPages pagesFromStart() {
        QueryOptions query = new QueryOptions().set("tags", start.fields.get("tags"));
        String deliver = start.get("deliver", "");
        if (deliver.equals("from_id")) {
            query.set("from_id", start.fields.get("from_id"));
        } else if (deliver.equals("from_time")) {
            query.set("since", start.fields.get("from_time"));
        }
        return new QueryPages(client, mailAddress, query);
    }
}
