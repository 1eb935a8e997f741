package mq9;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.lang.reflect.Type;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.function.Supplier;

/** One stored message. */
public final class Message {
    /** Acknowledges and returns a message: the consumer or the client that received it. */
    abstract static class Source {
        abstract boolean ack(Message message);

        abstract void nack(Message message, AckOptions options);
    }

    private static final Source WITHOUT_LEASE =
            new Source() {
                @Override
                boolean ack(Message message) {
                    throw Mq9Exception.invalidRequest(
                            "this message was read without a lease, so it cannot be acknowledged;"
                                    + " use receive or consume");
                }

                @Override
                void nack(Message message, AckOptions options) {
                    ack(message);
                }
            };

    static final Source ACKNOWLEDGED =
            new Source() {
                @Override
                boolean ack(Message message) {
                    return true;
                }

                @Override
                void nack(Message message, AckOptions options) {
                    throw Mq9Exception.invalidRequest(
                            "message " + message.msgId + " is acknowledged already");
                }
            };

    private final long msgId;
    private final Priority priority;
    private final Instant createTime;
    private final Map<String, String> headers;
    private final String key;
    private final List<String> tags;
    private final int deliveries;
    private final Instant expiresAt;
    private final String fence;
    private final int attempt;
    volatile Source source = WITHOUT_LEASE;
    // The client sets the next fields before the program gets the message.
    byte[] payload;
    String task;
    List<ContextMessage> context = List.of();
    int contextOmitted;
    String sender = "";
    String sealedId = "";
    String sealError = "";
    String mailAddress = "";
    String groupName = "";
    Head head; // of a sealed message that the client has opened
    Commands client; // reads content that is sent by reference

    Message(
            long msgId,
            byte[] payload,
            Priority priority,
            Instant createTime,
            Map<String, String> headers,
            String key,
            List<String> tags,
            int deliveries,
            Instant expiresAt,
            String fence,
            String task,
            int attempt) {
        this.msgId = msgId;
        this.payload = payload;
        this.priority = priority;
        this.createTime = createTime;
        this.headers = headers;
        this.key = key;
        this.tags = tags;
        this.deliveries = deliveries;
        this.expiresAt = expiresAt;
        this.fence = fence;
        this.task = task;
        this.attempt = attempt;
    }

    /** The id of the message in its mailbox: 1, 2, 3 ... */
    public long msgId() {
        return msgId;
    }

    /**
     * The content. Of a large file, this is only the reference to it: {@link #open} reads both
     * kinds.
     */
    public byte[] payload() {
        return payload;
    }

    /** The size of the content in bytes, also of a large file. */
    public long size() {
        return isByReference() ? ObjectReference.parse(payload).size() : payload.length;
    }

    /**
     * The content as a stream, also that of a large file. Read it before the message is
     * acknowledged: the file disappears with its message.
     *
     * <p>The methods of the stream throw an {@link Mq9Exception} if they cannot get a part. Its
     * code is {@code DATA_DAMAGED} if the content does not have the size and the SHA-256 that the
     * sender has stated; only the end of the stream can show this.
     */
    public InputStream open() {
        return isByReference()
                ? new Download(client, ObjectReference.parse(payload))
                : new ByteArrayInputStream(content());
    }

    /**
     * Writes the content to a file. It creates or replaces the file only when the content is
     * complete and checked.
     */
    public void save(Path file) throws IOException {
        Download.save(open(), file);
    }

    /** The whole content as a file, for example to pass it on to a subtask. */
    public Mq9File file() {
        return isByReference()
                ? Mq9File.stored(client, Values.decode(payload, Map.of()))
                : Mq9File.of(content());
    }

    /** See {@link RunningTask#input(Class)}. */
    Object load(Type type) {
        if (type == Mq9File.class) {
            return file();
        }
        byte[] data = wholeContent();
        if (type == byte[].class) {
            return data;
        }
        if (type == Object.class) {
            return withFiles(() -> Values.decode(data, headers));
        }
        String text = new String(data, StandardCharsets.UTF_8);
        return type == String.class ? text : json(text, type);
    }

    /** The value with the scale of its numbers, for a later conversion to a type. */
    Object loadExact() {
        byte[] data = wholeContent();
        return withFiles(() -> Values.decode(data, headers, Json::parse));
    }

    private byte[] wholeContent() {
        return isByReference()
                ? Download.load(client, ObjectReference.parse(payload), "open() or save(path)")
                : content();
    }

    boolean isByReference() {
        return sealError.isEmpty() && (has(ObjectReference.HEADER) || isPassedOn());
    }

    boolean has(String header) {
        return Wire.header(headers, header, null) != null;
    }

    /** Whether the whole content is a file of another task. */
    private boolean isPassedOn() {
        return has(FileFields.HEADER)
                && !has(ObjectReference.HEADER)
                && ObjectReference.isReference(Values.decode(payload, Map.of()));
    }

    private <T> T withFiles(Supplier<T> convert) {
        return has(FileFields.HEADER) && !isPassedOn()
                ? FileFields.read(client, convert)
                : convert.get();
    }

    /**
     * The content as text. For a large file, this, {@code value} and {@code json} throw {@code
     * PAYLOAD_TOO_LARGE}.
     */
    public String text() {
        return new String(content(), StandardCharsets.UTF_8);
    }

    /**
     * What the sender has sent: a String, Long, BigInteger, Double, Boolean, Map or List, {@code
     * byte[]} or null. If the sender has encoded it as bytes, JSON objects and lists are decoded
     * too. With MQ9_EXACT_NUMBERS=1, a long fraction is a BigDecimal.
     */
    public Object value() {
        return withFiles(() -> Values.decode(content(), headers));
    }

    /** The content, which is JSON, as a record, a class, a map, a list or a simple type. */
    public <T> T json(Class<T> type) {
        return json(text(), type);
    }

    /**
     * The content, which is JSON, as a type with parameters: {@code message.json(new
     * JsonType<List<Order>>() {})}.
     */
    public <T> T json(JsonType<T> type) {
        return json(text(), type.type);
    }

    private <T> T json(String text, Type type) {
        try {
            return withFiles(
                    () -> isSealed() ? Json.parseSealed(text, type) : Json.parse(text, type));
        } catch (IllegalArgumentException failure) {
            throw new Mq9Exception.InvalidPayload(this, "the payload is " + failure.getMessage());
        }
    }

    private byte[] content() {
        if (!sealError.isEmpty()) {
            throw new Mq9Exception.NotSealed(sealError);
        }
        if (isByReference()) {
            throw Mq9Exception.tooLarge(
                    "the content of this message is a file: read it with open() or save(path), or in a worker"
                            + " with task.input(type)");
        }
        return payload;
    }

    /** The urgency. */
    public Priority priority() {
        return priority;
    }

    /** When the broker stored the message. */
    public Instant createTime() {
        return createTime;
    }

    /** The headers that the sender has set. */
    public Map<String, String> headers() {
        return headers;
    }

    /** The key, or an empty text. */
    public String key() {
        return key;
    }

    /** The tags. */
    public List<String> tags() {
        return tags;
    }

    /** The number of deliveries to the group, including this one; 0 without a group. */
    public int deliveries() {
        return deliveries;
    }

    /** When the message expires, or null. */
    public Instant expiresAt() {
        return expiresAt;
    }

    /** The fencing token of this delivery. */
    public String fence() {
        return fence;
    }

    /** The id of the task that the message belongs to, or an empty text. */
    public String task() {
        return task;
    }

    /** The number of deliveries of this task. */
    public int attempt() {
        return attempt;
    }

    /** Earlier messages of the session, if the sender has asked for them. */
    public List<ContextMessage> context() {
        return context;
    }

    /** The number of earlier messages that did not fit. */
    public int contextOmitted() {
        return contextOmitted;
    }

    /** The agent whose key has signed a sealed message; an empty text for other messages. */
    public String sender() {
        return sender;
    }

    /**
     * The id of a sealed message, which is the same if the broker repeats it; an empty text for
     * other messages.
     */
    public String sealedId() {
        return sealedId;
    }

    /**
     * Why the client cannot open a sealed message, or an empty text. The payload then stays
     * encrypted, and {@code text}, {@code value} and {@code json} throw the error {@code
     * NOT_SEALED}. Only {@code fetch}, {@code query} and {@code watch} return such messages.
     */
    public String sealError() {
        return sealError;
    }

    /** The mailbox from which it was read, without the owner token. */
    public String mailAddress() {
        return Wire.publicAddress(mailAddress);
    }

    /** Whether the client has opened the message. */
    boolean isSealed() {
        return !sender.isEmpty();
    }

    /**
     * Acknowledges this message now. Returns once the acknowledgement is durable.
     *
     * @return false if the lease has ended, for example because this program was not connected for
     *     too long. Then another worker has the message, or will get it.
     */
    public boolean ack() {
        return inAckSpan(() -> source.ack(this));
    }

    /**
     * Returns this message to the group. The pause before the next delivery grows with each
     * delivery.
     */
    public void nack() {
        nack(new AckOptions());
    }

    /** Returns this message to the group, with a {@code delay} or a {@code reason}. */
    public void nack(AckOptions options) {
        inAckSpan(Waits.withoutResult(() -> source.nack(this, options)));
    }

    private <T> T inAckSpan(Supplier<T> request) {
        return client == null
                ? request.get()
                : client.connection.spans.ack(mailAddress, groupName, request);
    }
}
