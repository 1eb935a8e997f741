package mq9;

import java.util.HashMap;
import java.util.List;
import java.util.Map;

/**
 * A message from {@link RunningTask#send}. It leaves in the commit of something else, so it arrives
 * exactly once: with the row of its step, or else with the result, the next snapshot or the next
 * wait. With a wait, a durable run also stores a row for it, because the next run calls {@code
 * send} again.
 *
 * @param address as its row names it
 * @param input what distinguishes it from other messages for this address
 */
record Send(SendItem item, String address, byte[] input) {
    static Send of(TaskLink link, String mailAddress, Object payload, SendOptions options) {
        // A seal contains the address. Other names can wait until the message is sent.
        String address =
                options.recipient == null
                        ? mailAddress
                        : link.repeat(lease -> link.client.names.verify(mailAddress));
        Values.Encoded encoded = Values.encode(payload);
        SendItem item = new SendItem(address, encoded, options, link.client);
        // A hash would let the broker guess a sealed payload.
        byte[] input = options.recipient == null ? encoded.data() : CallNames.NO_INPUT;
        return new Send(
                item,
                Capability.rowName(mailAddress),
                Bytes.join(Bytes.utf8(Capability.selection(mailAddress)), input));
    }

    /** The fields of a request that has these messages. The caller adds the other ones. */
    static Map<String, Object> request(List<Send> sends) {
        Map<String, Object> fields = new HashMap<>();
        if (!sends.isEmpty()) {
            fields.put("sends", sends.stream().map(send -> send.item.fields()).toList());
        }
        return fields;
    }
}
