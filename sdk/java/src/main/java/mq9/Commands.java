package mq9;

import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.BooleanSupplier;
import java.util.function.Function;
import java.util.function.Supplier;

/**
 * One method for each mq9 command.
 *
 * <p>Every call blocks, and has a deadline. Until then, the client retries a request that the
 * broker cannot serve at the moment. If the broker rejects a request, the call throws an {@link
 * Mq9Exception}. If the thread is interrupted, it throws a {@link
 * java.util.concurrent.CancellationException}. Any number of threads can share a client.
 */
public class Commands {
    static final int FETCH_MESSAGES = 100;

    /** After the limit of a call, its last request has this time for the reply. */
    static final Duration LAST_REPLY = Duration.ofMillis(1500);

    static final Duration FETCH_WAIT = Duration.ofMillis(500);

    private static final int ACK_IDS_MAX = 1000; // in one request
    // A broker may first load its language model, so REGISTER and DISCOVER wait this many more
    // deadlines.
    private static final int MODEL_WAITS = 3;
    private static final Set<String> REMOVALS =
            Set.of(
                    "MAILBOX.REMOVE",
                    "GROUP.REMOVE",
                    "MSG.DELETE",
                    "AGENT.UNREGISTER",
                    "SCHEDULE.REMOVE",
                    "WEBHOOK.REMOVE");
    private static final Set<String> FETCH_CONFIG =
            Set.of(
                    "num_msgs",
                    "max_wait_ms",
                    "ack_wait_ms",
                    "hold",
                    "fence",
                    "worker",
                    "agent",
                    "journal",
                    "version");

    final Connection connection;
    final Duration timeout;
    final Wire.IdSource ids;
    final AtomicBoolean isClosing;
    final OwnAgents ownAgents;
    final Sealer sealer;
    final Names names;
    private final AckIds ackIds;
    private final Outage outage;
    private final TaskLink owner; // the run whose requests these are, or null
    private final Long limitNs; // when the call of the program ends, or null

    Commands(
            Connection connection,
            Duration timeout,
            Wire.IdSource ids,
            AtomicBoolean isClosing,
            OwnAgents ownAgents,
            Sealer sealer) {
        this.connection = connection;
        this.timeout = timeout;
        this.ids = ids;
        this.isClosing = isClosing;
        this.ownAgents = ownAgents;
        this.sealer = sealer;
        this.names = new Names(this, null);
        this.ackIds = new AckIds();
        this.outage = new Outage();
        this.owner = null;
        this.limitNs = null;
    }

    private Commands(Commands other, Duration timeout, TaskLink owner, Long limitNs) {
        this.connection = other.connection;
        this.timeout = timeout;
        this.ids = other.ids;
        this.isClosing = other.isClosing;
        this.ownAgents = other.ownAgents;
        this.sealer = other.sealer;
        this.names = new Names(this, other.names);
        this.ackIds = other.ackIds;
        this.outage = other.outage;
        this.owner = owner;
        this.limitNs = limitNs;
    }

    /** Returns the same client with another deadline for its calls. */
    public Commands withTimeout(Duration timeout) {
        return new Commands(this, timeout, null, null);
    }

    /** Returns the same client for a run, whose requests wait out an outage. */
    final Commands forRun(TaskLink link) {
        return new Commands(this, timeout, link, null);
    }

    /**
     * Returns the same client for a call that ends at this value of System.nanoTime. A run ignores
     * the limit during an outage, because only the broker knows whether a subtask is late.
     */
    final Commands until(long endNs) {
        return owner == null ? new Commands(this, timeout, null, endNs) : this;
    }

    /**
     * The error of a waiting call with this start, which ends with this failure. Programs poll
     * until they get no RequestTimeout, and must outlast an outage that is shorter than the
     * deadline of their client.
     */
    final Mq9Exception errorAtLimit(Mq9Exception failure, long startNs) {
        boolean isOutage =
                failure instanceof Mq9Exception.UnavailableError && failure.isRetryable();
        if (!isOutage || owner != null) {
            return failure;
        }
        Duration age = outage.onFailure(startNs, timeout);
        ConnectionHealth health = connection.tracker.health();
        boolean isLinkGone =
                !health.isConnected()
                        && Duration.between(health.since(), Instant.now()).compareTo(timeout) >= 0;
        boolean isLong = isLinkGone || age.compareTo(timeout) >= 0;
        return isLong || failure instanceof Mq9Exception.RequestTimeout
                ? failure
                : new Mq9Exception.RequestTimeout("TIMEOUT", failure.text());
    }

    private Attempts attempts(Duration wait) {
        if (isClosing.get()) {
            throw Mq9Exception.invalidRequest("the client is closed");
        }
        Duration time = timeout.plus(wait);
        if (limitNs != null) {
            Duration rest = Duration.ofNanos(Math.max(0, limitNs - System.nanoTime()));
            time = rest.plus(LAST_REPLY).compareTo(time) < 0 ? rest.plus(LAST_REPLY) : time;
        }
        Attempts attempts = new Attempts(connection, time);
        attempts.owner = owner;
        return attempts;
    }

    final Fields call(String command, Map<String, ?> body, String... tokens) {
        return call(Duration.ZERO, null, command, body, tokens);
    }

    /** Sends a command. {@code wait} is added to the deadline. */
    final Fields call(
            Duration wait, String msgId, String command, Map<String, ?> body, String... tokens) {
        return callWith(
                wait,
                msgId == null ? Map.of() : Map.of("mq9-msg-id", msgId),
                command,
                body,
                tokens);
    }

    /** Sends a command with any headers. */
    final Fields callWith(
            Duration wait,
            Map<String, String> headers,
            String command,
            Map<String, ?> body,
            String... tokens) {
        if (tokens.length == 0) {
            return callOnce(wait, headers, command, body);
        }
        return atMailbox(
                tokens[0],
                address -> {
                    String[] resolved = tokens.clone();
                    resolved[0] = address;
                    return callOnce(wait, headers, command, names.inFields(body), resolved);
                });
    }

    /** Runs a command for the mailbox that an address or the name of an agent means. */
    private <T> T atMailbox(String text, Function<String, T> command) {
        return names.with(text, address -> withAgentKey(address, () -> command.apply(address)));
    }

    /**
     * Runs a command for the owner of a mailbox. If the mailbox does not seem to exist, tries the
     * agent key: it may belong to an agent that another program of this user runs.
     */
    private <T> T withAgentKey(String address, Supplier<T> command) {
        String used = ownAgents.complete(address);
        try {
            return command.get();
        } catch (Mq9Exception.NotFound missing) {
            if (!missing.code().equals("MAILBOX_NOT_FOUND")) {
                throw missing;
            }
            // A concurrent call may have found the token.
            if (!opensWithKey(address) && ownAgents.complete(address).equals(used)) {
                throw missing;
            }
            return command.get();
        }
    }

    /** Whether the agent key opens this mailbox. Then all further commands use it. */
    final boolean opensWithKey(String address) {
        String key = AgentKey.known();
        if (key.isEmpty()
                || address.isEmpty()
                || address.contains("~")
                || !ownAgents.complete(address).equals(address)) {
            return false;
        }
        for (String complete : OwnAgents.derivedAddresses(key, address)) {
            try {
                exactMailboxInfo(complete);
            } catch (Mq9Exception.NotFound | Mq9Exception.Forbidden missing) {
                continue;
            }
            ownAgents.open(complete);
            return true;
        }
        return false;
    }

    private Fields callOnce(
            Duration wait,
            Map<String, String> headers,
            String command,
            Map<String, ?> body,
            String... tokens) {
        String subject = Wire.subject(command, ownAgents.complete(tokens));
        Attempts attempts = attempts(wait);
        Map<String, String> sent = RequestIds.addTo(headers, command);
        try {
            return attempts.run(() -> {
                byte[] payload = Wire.body(attempts.withRestOfWait(body));
                return Wire.decode(connection.request(attempts, subject, payload, sent));
            });
        } catch (Mq9Exception.NotFound missing) {
            // If an earlier attempt lost its response, that attempt has removed the object. For an
            // object in a mailbox,
            // a missing mailbox does not count: the address can be wrong.
            boolean isMailbox = missing.code().equals("MAILBOX_NOT_FOUND");
            if (isMailbox) {
                names.forgetRecipients(body);
            }
            if (attempts.responsesLost == 0
                    || !REMOVALS.contains(command)
                    || (isMailbox && !command.equals("MAILBOX.REMOVE"))) {
                throw missing;
            }
            boolean wasIncomplete = isMailbox && opensWithKey(tokens[0]);
            return wasIncomplete
                    ? callOnce(wait, headers, command, body, tokens)
                    : new Fields(Map.of());
        } catch (Mq9Exception.AlreadyExists existing) {
            if (attempts.responsesLost == 0) {
                throw existing;
            }
            String note =
                    "; the response of an earlier attempt was lost, and that attempt may have created the mailbox";
            throw new Mq9Exception.AlreadyExists(existing.code(), existing.text() + note);
        }
    }

    /**
     * Sends a command that has no method of its own, for example {@code command("TASK.DELETE",
     * Map.of(), address, id)}.
     *
     * @return the fields of the reply
     */
    public Map<String, Object> command(String name, Map<String, ?> fields, String... tokens) {
        return call(name, fields, tokens).plain();
    }

    // --- Mailboxes
    // --------------------------------------------------------------------------------------------------

    /** Creates a private mailbox: only clients that know the complete address can read it. */
    public Mailbox mailboxCreate() {
        return mailboxCreate("", new MailboxOptions());
    }

    /**
     * Creates a mailbox. Without a name, it is private: give {@code sendAddress()} to clients that
     * may only send.
     *
     * @throws Mq9Exception.AlreadyExists if the mailbox exists, except with {@code existOk} or
     *     {@code isPublic}
     */
    public Mailbox mailboxCreate(String name, MailboxOptions options) {
        boolean mayExist = options.get("exist_ok", false) || options.get("public", false);
        return createMailbox(name, options, mayExist);
    }

    /** With {@code mustMatch}, an existing mailbox must have the given options. */
    Mailbox createMailbox(String name, MailboxOptions options, boolean mustMatch) {
        Map<String, Object> body = new LinkedHashMap<>(Map.of("ttl", 0));
        if (!name.isEmpty()) {
            body.put("name", name);
        }
        body.putAll(options.fields);
        if (mustMatch) {
            body.put("must_match", true);
        }
        Fields reply = call("MAILBOX.CREATE", names.inFields(body));
        String address = reply.text("mail_address");
        if (reply.flag("is_agent_name")) {
            names.useAsAddress(address);
        }
        boolean isNew = !reply.has("is_new") || reply.flag("is_new");
        Duration ttl = Duration.ofSeconds(reply.number("ttl"));
        return new Mailbox(
                address, Wire.publicAddress(address), isNew, ttl, reply.time("expires_at"));
    }

    /**
     * The mailboxes in order of their addresses: the public ones, or all if the server allows it.
     */
    public Page<MailboxInfo> mailboxList(ListOptions options) {
        Fields reply = call("MAILBOX.LS", options.fields);
        return new Page<>(
                reply.list("mailboxes").stream().map(MailboxInfo::from).toList(),
                reply.text("next"));
    }

    /** The settings, sizes and consumer groups of one mailbox. */
    public MailboxInfo mailboxInfo(String mailAddress) {
        return MailboxInfo.from(call("MAILBOX.INFO", Map.of(), mailAddress));
    }

    /** Returns the state of a mailbox, without trying the agent key. */
    final MailboxInfo exactMailboxInfo(String mailAddress) {
        return MailboxInfo.from(
                callOnce(Duration.ZERO, Map.of(), "MAILBOX.INFO", Map.of(), mailAddress));
    }

    /**
     * Changes these settings of a mailbox, and keeps the others. Returns what {@link #mailboxInfo}
     * returns.
     */
    public MailboxInfo mailboxUpdate(String mailAddress, MailboxSettings settings) {
        return MailboxInfo.from(call("MAILBOX.UPDATE", settings.fields, mailAddress));
    }

    /** Pauses a mailbox or an agent until {@link #mailboxResume}. */
    public void mailboxPause(String mailAddress) {
        mailboxPause(mailAddress, new PauseOptions());
    }

    /**
     * Stops all deliveries of a mailbox or an agent. It still accepts work, and running attempts
     * finish.
     */
    public void mailboxPause(String mailAddress, PauseOptions options) {
        call("MAILBOX.PAUSE", options.fields, mailAddress);
    }

    /** Ends the pause of a mailbox, if it has one. */
    public void mailboxResume(String mailAddress) {
        call("MAILBOX.RESUME", Map.of(), mailAddress);
    }

    /** Removes a mailbox and all its messages. */
    public void mailboxRemove(String mailAddress) {
        call("MAILBOX.REMOVE", Map.of(), mailAddress);
        ownAgents.onMailboxRemoved(names.known(mailAddress));
    }

    /**
     * Removes a consumer group that nobody needs. The mailbox then stores no messages for it any
     * more.
     */
    public void groupRemove(String mailAddress, String groupName) {
        call("GROUP.REMOVE", Map.of("group_name", groupName), mailAddress);
    }

    // --- Messages
    // ---------------------------------------------------------------------------------------------------

    /** Stores a message and returns its id once it is durable. */
    public Receipt send(String mailAddress, Object payload) {
        return send(mailAddress, payload, new SendOptions());
    }

    /**
     * Stores a message and returns its id once it is durable. The payload is a {@code byte[]},
     * text, or any value that JSON can represent: a record, a map, a list, a number, a boolean or
     * null.
     *
     * <p>Retries within the call are safe, because every attempt has the same id. To make retries
     * safe across calls and processes, set {@code msgId}.
     */
    public Receipt send(String mailAddress, Object payload, SendOptions options) {
        Spans spans = connection.spans;
        return spans.send(
                mailAddress,
                options,
                (traced, span) -> {
                    Fields reply =
                            names.with(
                                    mailAddress,
                                    address -> post(address, payload, traced, Map.of(), null));
                    return Receipt.from(spans.onSent(span, mailAddress, reply));
                });
    }

    /** Stores a message with the content of a file. */
    public Receipt sendFile(String mailAddress, Path file) throws IOException {
        return sendFile(mailAddress, file, new SendOptions());
    }

    /**
     * Stores a message with the content of a file of up to 4 GiB. Readers use {@link Message#open}
     * or {@link Message#save}.
     *
     * <p>Content up to half of the setting {@code max_payload} of the broker is an ordinary
     * message. Larger content is sent in parts, each with the deadline of a call, and the message
     * refers to them. This needs an address in this cluster, or a capability.
     *
     * @throws IOException if the file cannot be read. Then no message is stored.
     */
    public Receipt sendFile(String mailAddress, Path file, SendOptions options) throws IOException {
        try (InputStream content = Upload.open(file)) {
            return sendFile(mailAddress, content, options);
        }
    }

    /** Sends the rest of a stream, whose size need not be known. The stream stays open. */
    public Receipt sendFile(String mailAddress, InputStream content) throws IOException {
        return sendFile(mailAddress, content, new SendOptions());
    }

    /** Sends the rest of a stream, with options. */
    public Receipt sendFile(String mailAddress, InputStream content, SendOptions options)
            throws IOException {
        return send(
                mailAddress,
                payloadOf(new Uploads(this, mailAddress, options, null), content),
                options);
    }

    /** The content if it fits into a message; otherwise the reference, after the upload. */
    private Values.Encoded payloadOf(Uploads uploads, InputStream content) throws IOException {
        int inlineBytesMax = Upload.inlineBytesMax(this);
        byte[] start = content.readNBytes(inlineBytesMax + 1);
        if (start.length <= inlineBytesMax) {
            return Values.encode(start);
        }
        ObjectReference reference = uploads.get().store(Upload.joined(start, content), "");
        uploads.headers.put(ObjectReference.HEADER, reference.header());
        return new Values.Encoded(Wire.body(reference.value()), uploads.headers);
    }

    /**
     * The input of a task, after the upload of its files. {@code parent} is null unless it is a
     * subtask.
     */
    final Values.Encoded inputOf(
            String mailAddress, Object payload, SendOptions options, TaskLink parent) {
        Uploads uploads = new Uploads(this, mailAddress, options, parent);
        try {
            if (payload instanceof Mq9File file && file.reference == null) {
                try (InputStream content = file.open()) {
                    return payloadOf(uploads, content);
                }
            }
            FileFields files = new FileFields();
            Values.Encoded input =
                    files.collect(() ->
                            parent == null
                                    ? Values.encode(payload)
                                    : Values.encodeForJournal(payload));
            if (files.isEmpty()) {
                return input;
            }
            String json = files.store(Json.decode(input.data()), uploads, uploads.headers);
            String digested = files.withReferences(Json.decode(input.digested()));
            return new Values.Encoded(Bytes.utf8(json), uploads.headers, Bytes.utf8(digested));
        } catch (IOException unreadable) {
            throw new UncheckedIOException(unreadable);
        }
    }

    /**
     * Sends a message with extra headers of the protocol. If it is sealed, {@code head} can replace
     * the usual one.
     */
    final Fields post(
            String mailAddress,
            Object payload,
            SendOptions options,
            Map<String, String> extra,
            Head head) {
        Map<String, String> headers = names.inHeaders(Wire.sendHeaders(options, ids.next()));
        headers.putAll(extra);
        headers.putAll(Capability.headers(mailAddress));
        String subject = Capability.sendSubject(mailAddress);
        Values.Encoded encoded = Values.encode(payload);
        encoded.addTo(headers);
        byte[] data =
                options.recipient == null // a message is sealed once for all attempts
                        ? encoded.data()
                        : sealer.sealMessage(
                                options.recipient,
                                head == null ? Head.ofMessage(mailAddress, options) : head,
                                encoded.data(),
                                headers);
        return request(subject, data, headers);
    }

    /** Sends a request that is encoded already. */
    final Fields request(String subject, byte[] data, Map<String, String> headers) {
        boolean needsModel = headers.containsKey(Capability.HEADER);
        Attempts attempts =
                attempts(needsModel ? timeout.multipliedBy(MODEL_WAITS) : Duration.ZERO);
        return attempts.run(
                () -> Wire.decode(connection.request(attempts, subject, data, headers)));
    }

    /**
     * The next messages, the most urgent first. Waits up to {@code maxWait} (500 ms) for the first
     * message; this time is added to the deadline.
     *
     * <p>With a group, the broker leases the messages to this connection until the client
     * acknowledges them ({@link #ack}), returns them ({@link #nack}), or {@code ackWait} passes.
     */
    public List<Message> fetch(String mailAddress, FetchOptions options) {
        return connection.spans.receive(
                mailAddress,
                options.get("group_name", ""),
                () -> fetchLeased(mailAddress, options).messages());
    }

    /**
     * Returns the fetched messages, and the length of the lease: as requested, or as the mailbox
     * defines it.
     */
    final Wire.Batch fetchLeased(String mailAddress, FetchOptions options) {
        return fetchLeased(mailAddress, options, () -> false);
    }

    /** {@code hasWork} tells whether the caller still works on messages of an earlier FETCH. */
    final Wire.Batch fetchLeased(
            String mailAddress, FetchOptions options, BooleanSupplier hasWork) {
        return atMailbox(mailAddress, address -> fetchOnce(address, options, hasWork));
    }

    private Wire.Batch fetchOnce(
            String mailAddress, FetchOptions options, BooleanSupplier hasWork) {
        Map<String, Object> body =
                new LinkedHashMap<>(Map.of("deliver", "earliest", "force_deliver", false));
        Map<String, Object> config =
                new LinkedHashMap<>(
                        Map.of(
                                "num_msgs",
                                FETCH_MESSAGES,
                                "max_wait_ms",
                                FETCH_WAIT.toMillis(),
                                "stream",
                                false));
        options.fields.forEach(
                (name, value) -> (FETCH_CONFIG.contains(name) ? config : body).put(name, value));
        options.putTags(body);
        body.put("encoding", "base64");

        String subject = Wire.subject("MSG.FETCH", ownAgents.complete(mailAddress));
        Attempts attempts = attempts(Duration.ofMillis((Long) config.get("max_wait_ms")));
        Wire.Batch batch =
                attempts.run(() -> {
                    // A lost response may have leased messages to this connection. Without
                    // hold, the reply contains them again, but running work loses its
                    // leases.
                    if (attempts.responsesLost > 0 && !hasWork.getAsBoolean()) {
                        config.replace("hold", false);
                    }
                    body.put("config", attempts.withRestOfWait(config));
                    return Wire.messages(
                            connection.request(attempts, subject, Wire.body(body), Map.of()));
                });
        onFetched(batch.messages(), mailAddress, options.get("group_name", ""));
        long requestedMs = options.get("ack_wait_ms", batch.lease().toMillis());
        return new Wire.Batch(
                batch.messages(),
                requestedMs == 0 ? Consumer.LEASE : Duration.ofMillis(requestedMs),
                null,
                batch.lastMsgId(),
                null);
    }

    /**
     * Makes the messages for the program: opened, and with the complete ids of their tasks. The
     * group can be empty.
     */
    final void onFetched(List<Message> messages, String mailAddress, String groupName) {
        for (Message message : messages) {
            message.groupName = groupName;
            open(message, mailAddress, !groupName.isEmpty());
            message.task =
                    message.task.isEmpty()
                            ? ""
                            : Wire.publicAddress(mailAddress) + "/" + message.task;
        }
    }

    /** Opens a sealed message, or reads the context of a plain one. */
    private void open(Message message, String mailAddress, boolean hasGroup) {
        message.mailAddress = mailAddress;
        message.client = this;
        if (!message.headers().isEmpty()) {
            sealer.openMessage(message, mailAddress, hasGroup);
            ContextHeader.take(message);
        }
    }

    /** Acknowledges a message of a group, and all messages before it in the same FETCH. */
    public void ack(String mailAddress, String groupName, long msgId) {
        ack(mailAddress, groupName, List.of(msgId), null);
    }

    /**
     * Acknowledges exactly these messages of a group, or reports another outcome. Returns once this
     * is durable.
     *
     * @throws Mq9Exception.DeliveryLost if the broker delivers some of the messages again. Without
     *     a fencing token, it has acknowledged the others.
     */
    public void ack(String mailAddress, String groupName, List<Long> msgIds, AckOptions options) {
        Runnable request = () -> settle(mailAddress, groupName, msgIds, options);
        connection.spans.ack(mailAddress, groupName, Waits.withoutResult(request));
    }

    /** Sends the client's own acknowledgements and lease renewals, which have no span. */
    final void settle(String mailAddress, String groupName, List<Long> msgIds, AckOptions options) {
        Map<String, Object> body =
                new LinkedHashMap<>(Map.of("group_name", groupName, "mail_address", mailAddress));
        if (options != null) {
            body.putAll(options.fields);
            body.put("mode", "single");
        }
        if (body.containsKey("outcome") && !body.get("outcome").equals("working")) {
            body.put("nack", true);
        }
        if (body.containsKey("sends") && (msgIds.isEmpty() || msgIds.size() > ACK_IDS_MAX)) {
            throw Mq9Exception.invalidRequest(
                    "an ACK with sends needs 1 to " + ACK_IDS_MAX + " ids");
        }
        boolean needsId = body.containsKey("fence") && !"working".equals(body.get("outcome"));
        Mq9Exception lost = null;
        for (int first = 0; first < msgIds.size(); first += ACK_IDS_MAX) {
            List<Long> batch = msgIds.subList(first, Math.min(first + ACK_IDS_MAX, msgIds.size()));
            body.put("msg_id", batch.getLast()); // the broker's fast path needs it too
            if (options != null) {
                body.put("msg_ids", batch);
            }
            try {
                if (needsId) {
                    ackIds.withId(
                            body,
                            ids.next(),
                            id ->
                                    call(
                                            Duration.ZERO,
                                            id,
                                            "MSG.ACK",
                                            withTracedSends(body),
                                            mailAddress));
                } else {
                    call("MSG.ACK", body, mailAddress);
                }
            } catch (Mq9Exception.DeliveryLost failure) {
                lost = failure; // the remaining requests may contain ids that the broker can
                // acknowledge
            }
        }
        if (lost != null) {
            throw lost;
        }
    }

    /** The body of an ACK whose messages continue the current trace, unless they have their own. */
    private Map<String, Object> withTracedSends(Map<String, Object> body) {
        if (!body.containsKey("sends")) {
            return body;
        }
        Span current = connection.spans.current(Span.NONE);
        List<Map<String, Object>> items = new ArrayList<>();
        for (Fields item : new Fields(body).list("sends")) {
            items.add(
                    SendItem.withTrace(item.map(), Spans.passedOn(item.texts("headers"), current)));
        }
        Map<String, Object> traced = new LinkedHashMap<>(body);
        traced.put("sends", items);
        return traced;
    }

    /** Returns messages to a group: the broker delivers them again after the pause. */
    public void nack(String mailAddress, String groupName, List<Long> msgIds, Duration delay) {
        ack(mailAddress, groupName, msgIds, new AckOptions().outcome("retry").delay(delay));
    }

    /**
     * The first stored messages that match the options, in order of their ids: as many as the
     * limit, 100 by default. A shorter result is complete. This changes no group.
     */
    public List<Message> query(String mailAddress, QueryOptions options) {
        return QueryPages.firstMessages(this, mailAddress, options);
    }

    /**
     * A loop over the messages of {@link #query}, without a limit by default. It holds one page in
     * memory, and ends with the message that was the newest at its start.
     */
    public Iterable<Message> queryAll(String mailAddress, QueryOptions options) {
        return () -> new QueryIterator(new QueryPages(this, mailAddress, options), options);
    }

    /** Sends one QUERY. */
    final Wire.Batch queryPage(String mailAddress, Map<String, Object> fields) {
        Map<String, Object> body = new LinkedHashMap<>(fields);
        body.put("encoding", "base64");
        Wire.Batch page = atMailbox(mailAddress, address -> queryOnce(address, Wire.body(body)));
        page.messages().forEach(message -> open(message, names.known(mailAddress), false));
        return page;
    }

    private Wire.Batch queryOnce(String mailAddress, byte[] body) {
        String subject = Wire.subject("MSG.QUERY", ownAgents.complete(mailAddress));
        Attempts attempts = attempts(Duration.ZERO);
        return attempts.run(
                () -> Wire.messages(connection.request(attempts, subject, body, Map.of())));
    }

    /** Deletes one message. */
    public void delete(String mailAddress, long msgId) {
        call("MSG.DELETE", Map.of(), mailAddress, Long.toString(msgId));
    }

    /**
     * Deletes a delayed message. The id is {@link Receipt#delayId}.
     *
     * @throws Mq9Exception.NotFound if the message is unknown, or due already
     */
    public void delayedCancel(String mailAddress, String delayId) {
        callDelayed("MSG.CANCEL", "delayedCancel", Map.of(), mailAddress, delayId);
    }

    /**
     * Makes a delayed message due after this pause from now, and returns the new time.
     *
     * @throws Mq9Exception.NotFound if the message is unknown, or due already
     */
    public Instant delayedMove(String mailAddress, String delayId, Duration delay) {
        return callDelayed("MSG.MOVE", "delayedMove", Wire.dueFields(delay), mailAddress, delayId)
                .timeMs("due_ms");
    }

    /** Makes a delayed message due at a point in time. */
    public Instant delayedMove(String mailAddress, String delayId, Instant at) {
        return callDelayed("MSG.MOVE", "delayedMove", Wire.dueFields(at), mailAddress, delayId)
                .timeMs("due_ms");
    }

    private Fields callDelayed(
            String command,
            String method,
            Map<String, ?> body,
            String mailAddress,
            String delayId) {
        Wire.checkMailbox(mailAddress, method);
        if (delayId == null || delayId.isEmpty()) {
            throw Mq9Exception.invalidRequest(
                    "this is no delayId: only the receipt of a `send` with `delay` has one");
        }
        return call(command, body, mailAddress, delayId);
    }

    // --- Tasks
    // ------------------------------------------------------------------------------------------------------

    /** Sends a message that opens a task. */
    public Task submit(String mailAddress, Object payload) {
        return submit(mailAddress, payload, new SendOptions());
    }

    /**
     * Sends a message that opens a task. {@code ttl} is the deadline of the task. With the same
     * {@code msgId}, a caller that was restarted gets its task again: while it is open, and for one
     * day after its end. The payload can contain an {@link Mq9File} at any place.
     */
    public Task submit(String mailAddress, Object payload, SendOptions options) {
        Values.Encoded input = inputOf(mailAddress, payload, options, null);
        return openTask(mailAddress, input, options, null);
    }

    /** Sends the first message of a task. The signal can be null. */
    private Task openTask(
            String mailAddress, Values.Encoded input, SendOptions options, TaskSignal signal) {
        return connection.spans.send(
                mailAddress,
                options,
                (traced, span) ->
                        names.with(
                                mailAddress,
                                address -> openTaskAt(address, input, traced, signal, span)));
    }

    private Task openTaskAt(
            String address,
            Values.Encoded input,
            SendOptions options,
            TaskSignal signal,
            Span span) {
        Head head = options.recipient == null ? null : Head.ofMessage(address, options);
        Map<String, String> headers = new LinkedHashMap<>(Map.of("mq9-task", "new"));
        if (signal != null) {
            Sealer.TaskSeal seal =
                    head == null
                            ? null
                            : new Sealer.TaskSeal(
                                    Wire.publicAddress(address), head.id(), options.recipient);
            headers.put("mq9-signal", signal.header(this, seal));
        }
        Fields reply = post(address, input, options, headers, head);
        connection.spans.onSent(span, address, reply);
        return submitted(address, reply, options, head);
    }

    /**
     * Signals the task with the {@link SendOptions#msgId} of the options. If there is none, the
     * same commit submits it.
     *
     * @throws Mq9Exception.TaskEnded if the task has ended, and still has this id
     */
    public Task signalOrSubmit(
            String mailAddress, Object payload, TaskSignal signal, SendOptions options) {
        if (!options.fields.containsKey("mq9-msg-id")) {
            throw Mq9Exception.invalidRequest("`signalOrSubmit` needs a `msgId`");
        }
        Values.Encoded input = inputOf(mailAddress, payload, options, null);
        return openTask(mailAddress, input, options, Objects.requireNonNull(signal, "signal"));
    }

    /** The task in a reply. {@code head} is null for a plain one. */
    final Task submitted(String mailAddress, Fields reply, SendOptions options, Head head) {
        if (head != null) { // the id says what the values of the task must belong to
            String seal = sealer.recipient(options.recipient).id + "." + head.id();
            return task(Wire.publicAddress(mailAddress) + "/" + reply.text("task") + "." + seal)
                    .at(mailAddress);
        }
        String address = reply.has("mail_address") ? reply.text("mail_address") : mailAddress;
        return task(Wire.publicAddress(address) + "/" + reply.text("task")).at(mailAddress);
    }

    /** Opens a task whose input is the content of a file. */
    public Task submitFile(String mailAddress, Path file) throws IOException {
        return submitFile(mailAddress, file, new SendOptions());
    }

    /**
     * Submits a file as a task, with the options of {@code submit}. {@link #sendFile(String, Path,
     * SendOptions)} has the rules for the file.
     */
    public Task submitFile(String mailAddress, Path file, SendOptions options) throws IOException {
        try (InputStream content = Upload.open(file)) {
            return submitFile(mailAddress, content, options);
        }
    }

    /**
     * Submits as a task the rest of a stream, whose size need not be known. The stream stays open.
     */
    public Task submitFile(String mailAddress, InputStream content) throws IOException {
        return submitFile(mailAddress, content, new SendOptions());
    }

    /** Submits the rest of a stream as a task, with options. */
    public Task submitFile(String mailAddress, InputStream content, SendOptions options)
            throws IOException {
        return submit(
                mailAddress,
                payloadOf(new Uploads(this, mailAddress, options, null), content),
                options);
    }

    /** The task with this id, for example one that another process has submitted. */
    public Task task(String id) {
        return new Task(this, TaskId.parse(id, "a task: ADDRESS/TASK"), -1);
    }

    /** Opens one task for each payload. */
    public TaskGroup submitMany(String mailAddress, List<?> payloads) {
        return submitMany(mailAddress, payloads, new SendOptions());
    }

    /**
     * Opens one task for each of 1 to 100,000 payloads, in a mailbox of this cluster. The options
     * are those of {@code submit}, without {@code key}. Each request has its own deadline.
     *
     * <p>With the same {@code msgId} and payloads, a caller that was restarted gets its group
     * again, and the missing tasks are sent. Without {@code msgId}, a call that fails cancels the
     * tasks that it has sent.
     */
    public TaskGroup submitMany(String mailAddress, List<?> payloads, SendOptions options) {
        return connection.spans.send(
                mailAddress,
                options,
                (traced, span) -> {
                    span.set("messaging.batch.message_count", payloads.size());
                    return new GroupSender(this, mailAddress, payloads, traced).submit();
                });
    }

    /** The task group with this id, for example one that another process has submitted. */
    public TaskGroup taskGroup(String id) {
        return new TaskGroup(this, TaskId.parse(id, "a task group: ADDRESS/GROUP"));
    }

    /** The tasks of a mailbox, the latest change first, without their results. */
    public Page<TaskStatus> taskList(String mailAddress, TaskListOptions options) {
        return new TaskSearch(this, mailAddress).list(options);
    }

    /**
     * The task that was submitted with this {@link SendOptions#msgId}. Only its user and the
     * readers of the mailbox find it.
     */
    public Task findTask(String mailAddress, String msgId) {
        return findTask(mailAddress, msgId, null);
    }

    /** Finds a task that was sealed for this agent. */
    public Task findTask(String mailAddress, String msgId, String sealFor) {
        return new TaskSearch(this, mailAddress).find(msgId, sealFor);
    }

    /** Counts the tasks that match a filter, by state and by error. */
    public TaskCount taskCount(String mailAddress, TaskListOptions filter) {
        return new TaskSearch(this, mailAddress).count(filter);
    }

    /**
     * Applies {@code retry}, {@code cancel}, {@code resume}, {@code delete}, or a decision of
     * {@link Task#decide} to all tasks that match a filter. After an interruption, the same call
     * finds the rest.
     */
    public BulkResult taskBulk(String mailAddress, String action, TaskListOptions filter) {
        return taskBulk(mailAddress, action, filter, new BulkOptions());
    }

    /** Changes all tasks that match, with a dry run, a rate limit or progress. */
    public BulkResult taskBulk(
            String mailAddress, String action, TaskListOptions filter, BulkOptions options) {
        return new TaskSearch(this, mailAddress).bulk(action, filter, options);
    }

    /**
     * Replays the open tasks of a mailbox against a function, for example before a release. It
     * executes no step and changes no task, but the code between the steps runs. Returns a report
     * for each task with steps.
     */
    public List<ReplayReport> checkReplay(String mailAddress, WorkFunction function) {
        return checkReplay(mailAddress, function, false);
    }

    /** Replays the open tasks for a worker with {@link ConsumeOptions#strict}. */
    public List<ReplayReport> checkReplay(
            String mailAddress, WorkFunction function, boolean isStrict) {
        return new ReplayCheck(this, names.verify(mailAddress), function, isStrict).run();
    }

    // --- Schedules and webhooks
    // -------------------------------------------------------------------------------------

    /** Lets the broker send a message at the times of a cron expression, in UTC. */
    public Schedule schedule(String mailAddress, String cron, Object payload) {
        return schedule(mailAddress, cron, payload, new ScheduleOptions());
    }

    /**
     * Lets the broker send a message at the times of a cron expression. This needs the address of
     * the owner of the mailbox.
     *
     * <p>The same name replaces a schedule. An unchanged one keeps its next time and its pause, so
     * a program can call this at each start.
     */
    public Schedule schedule(
            String mailAddress, String cron, Object payload, ScheduleOptions options) {
        return setSchedule(mailAddress, Map.of("cron", cron), payload, options);
    }

    /** Lets the broker send a message at this interval, which is at least 1 s. */
    public Schedule schedule(String mailAddress, Duration every, Object payload) {
        return schedule(mailAddress, every, payload, new ScheduleOptions());
    }

    /** Sets a schedule with a fixed time between the runs, with options. */
    public Schedule schedule(
            String mailAddress, Duration every, Object payload, ScheduleOptions options) {
        if (every.isNegative() || every.isZero()) {
            throw Mq9Exception.invalidRequest(
                    "the time between runs must be above zero; it is " + every);
        }
        return setSchedule(mailAddress, Map.of("every", Wire.seconds(every)), payload, options);
    }

    /** Lets the broker send a message once, at this time. */
    public Schedule schedule(String mailAddress, Instant at, Object payload) {
        return schedule(mailAddress, at, payload, new ScheduleOptions());
    }

    /** Sets a schedule with one run, with options. */
    public Schedule schedule(
            String mailAddress, Instant at, Object payload, ScheduleOptions options) {
        return setSchedule(mailAddress, Wire.dueFields(at), payload, options);
    }

    private Schedule setSchedule(
            String mailAddress, Map<String, ?> times, Object payload, ScheduleOptions options) {
        Wire.checkMailbox(mailAddress, "schedule");
        Map<String, Object> body = options.body(payload);
        body.putAll(times);
        return Schedule.from(call("SCHEDULE.SET", body, mailAddress).object("schedule"));
    }

    /** All schedules of a mailbox. */
    public List<Schedule> scheduleList(String mailAddress) {
        List<Schedule> schedules = new ArrayList<>();
        String after = "";
        do {
            Fields reply =
                    call(
                            "SCHEDULE.LIST",
                            after.isEmpty() ? Map.of() : Map.of("after", after),
                            mailAddress);
            reply.list("schedules").forEach(each -> schedules.add(Schedule.from(each)));
            after = reply.text("next");
        } while (!after.isEmpty());
        return schedules;
    }

    /** Stops the runs of the schedule {@code default}. */
    public Schedule schedulePause(String mailAddress) {
        return schedulePause(mailAddress, Schedule.DEFAULT_NAME);
    }

    /** Stops the runs of a schedule until {@code scheduleResume}. */
    public Schedule schedulePause(String mailAddress, String name) {
        return setPaused(mailAddress, name, true);
    }

    /** Ends the pause of the schedule {@code default}. */
    public Schedule scheduleResume(String mailAddress) {
        return scheduleResume(mailAddress, Schedule.DEFAULT_NAME);
    }

    /** Ends the pause of a schedule. */
    public Schedule scheduleResume(String mailAddress, String name) {
        return setPaused(mailAddress, name, false);
    }

    private Schedule setPaused(String mailAddress, String name, boolean isPaused) {
        Fields reply =
                call("SCHEDULE.PAUSE", Map.of("name", name, "paused", isPaused), mailAddress);
        return Schedule.from(reply.object("schedule"));
    }

    /** Removes the schedule {@code default}. */
    public void scheduleRemove(String mailAddress) {
        scheduleRemove(mailAddress, Schedule.DEFAULT_NAME);
    }

    /** Removes a schedule. The messages of its earlier runs stay. */
    public void scheduleRemove(String mailAddress, String name) {
        call("SCHEDULE.REMOVE", Map.of("name", name), mailAddress);
    }

    /**
     * Lets the broker call a URL when the mailbox has work. The mailbox keeps its secret, or gets a
     * new one.
     */
    public Webhook webhookSet(String mailAddress, String url) {
        return webhookSet(mailAddress, url, null);
    }

    /** Sets the webhook of a mailbox with a secret, which begins with {@code whsec_}. */
    public Webhook webhookSet(String mailAddress, String url, String secret) {
        return webhookSet(mailAddress, url, secret, null, null);
    }

    /**
     * Sets a webhook for these events: {@code mailbox.work_waiting} and {@code
     * task.question_asked}. A question is announced with a link into the console at {@code
     * consoleUrl}. The last three parameters can be null.
     */
    public Webhook webhookSet(
            String mailAddress, String url, String secret, List<String> events, String consoleUrl) {
        Map<String, Object> body = new LinkedHashMap<>(Map.of("url", url));
        body.put("secret", secret);
        body.put("events", events);
        body.put("console_url", consoleUrl);
        body.values().removeIf(value -> value == null);
        return Webhook.from(call("WEBHOOK.SET", body, mailAddress).object("webhook"));
    }

    /**
     * The webhook of a mailbox.
     *
     * @throws Mq9Exception.NotFound if it has none
     */
    public Webhook webhookGet(String mailAddress) {
        return Webhook.from(call("WEBHOOK.GET", Map.of(), mailAddress).object("webhook"));
    }

    /** Removes the webhook of a mailbox. */
    public void webhookRemove(String mailAddress) {
        call("WEBHOOK.REMOVE", Map.of(), mailAddress);
    }

    // --- Agents and access control
    // ----------------------------------------------------------------------------------

    /**
     * Registers or replaces an agent. The card has {@code name} or {@code mailbox}, and any fields
     * that describe it. Without {@code mailbox}, the broker makes the address from the name.
     *
     * @return the address to which others send
     */
    public String agentRegister(Map<String, ?> card) {
        return register(card, Map.of()).text("mailbox");
    }

    final Fields register(Map<String, ?> card, Map<String, String> headers) {
        return callWith(
                timeout.multipliedBy(MODEL_WAITS), headers, "AGENT.REGISTER", withOwner(card));
    }

    /** The body of a command about an agent. The agent key gives the token of a forgotten one. */
    private Map<String, ?> withOwner(Map<String, ?> fields) {
        Map<String, ?> body = ownAgents.withOwner(fields);
        if (!ownAgents.hasForgotten()) {
            return body;
        }
        String address = Objects.toString(body.get("mailbox"), "");
        if (address.isEmpty()) {
            address = names.verify(Objects.toString(body.get("name"), ""));
        }
        try {
            if (address.contains("@") || !opensWithKey(address) && !ownAgents.has(address)) {
                return body;
            }
        } catch (Mq9Exception.RequestError invalid) {
            return body; // the name of a new agent can be an invalid address
        }
        Map<String, Object> completed = new LinkedHashMap<>(body);
        completed.put("mailbox", ownAgents.complete(address));
        return completed;
    }

    /**
     * Updates the status of an agent, selected by its {@code name} or {@code mailbox}. This also
     * renews its TTL.
     */
    public void agentReport(Map<String, ?> report) {
        call("AGENT.REPORT", withOwner(report));
    }

    /** Removes an agent, selected by its {@code name} or {@code mailbox}, from the registry. */
    public void agentUnregister(Map<String, ?> selection) {
        call("AGENT.UNREGISTER", withOwner(selection));
    }

    /**
     * Takes an agent out of routing and discovery, until {@link #agentRestore}. Messages to its
     * address still arrive.
     *
     * @throws Mq9Exception.NotFound if no agent has this name
     */
    public void agentExclude(String name) {
        setExclusion(name, Map.of("exclusion", "excluded"));
    }

    /** Excludes an agent, and gives its routed requests and waiting tasks to a successor. */
    public void agentExclude(String name, String successor) {
        Fields reply = setExclusion(name, Map.of("exclusion", "replaced", "successor", successor));
        if (!reply.flag("known")) {
            Connection.log(
                    "no agent " + name + " is registered; only tasks that wait for it will move",
                    null);
        }
    }

    /** Excludes an agent, and fixes its state at {@code revoked}. */
    public void agentRevoke(String name) {
        setExclusion(name, Map.of("exclusion", "revoked"));
    }

    /** Undoes {@link #agentExclude} or {@link #agentRevoke}. */
    public void agentRestore(String name) {
        setExclusion(name, Map.of("exclusion", "none"));
    }

    private Fields setExclusion(String name, Map<String, String> change) {
        Map<String, Object> body = new HashMap<>(change);
        body.put("name", name);
        try {
            return call("AGENT.EXCLUDE", ownAgents.withOwner(body));
        } catch (Mq9Exception.Forbidden refusal) {
            // Without access control, the agent key of this user may show that it owns the agent.
            try {
                body.put("mailbox", mailboxInfo(name).mailAddress());
            } catch (Mq9Exception.Forbidden | Mq9Exception.NotFound notOwner) {
                throw refusal;
            }
            return call("AGENT.EXCLUDE", ownAgents.withOwner(body));
        }
    }

    /**
     * A dry run: the agent that would get a request for this description or {@link Mq9#capability}
     * now, and why.
     *
     * @throws Mq9Exception.NotFound with the code {@code NO_AGENT} if there is none
     */
    public Routing agentRoute(String capability) {
        return agentRoute(capability, null);
    }

    /** Returns the agent that would get a request in this conversation. */
    public Routing agentRoute(String capability, String session) {
        return route(
                Capability.is(capability) ? capability : Mq9.capability(capability), session, null);
    }

    /** Requests with this {@code routeId} get the same agent. It and the session can be null. */
    final Routing route(String capability, String session, String routeId) {
        SendOptions options = new SendOptions().session(session).set(Capability.ROUTE_ID, routeId);
        Map<String, String> headers = names.inHeaders(Wire.sendHeaders(options, null));
        headers.putAll(Capability.headers(capability));
        return Routing.from(request(Wire.subject("AGENT.ROUTE"), Wire.body(Map.of()), headers));
    }

    /**
     * Agents that can do what the query describes, the best match first. With an empty query: all
     * agents.
     */
    public Agents agentDiscover(String query, DiscoverOptions options) {
        Map<String, Object> body = new LinkedHashMap<>(Map.of("limit", 20, "page", 1));
        body.putAll(options.fields);
        boolean isText = Boolean.TRUE.equals(body.remove("keywords"));
        if (!query.isEmpty()) {
            body.put(isText ? "text" : "semantic", query);
        }
        Fields reply = call(timeout.multipliedBy(MODEL_WAITS), null, "AGENT.DISCOVER", body);
        List<Map<String, Object>> agents =
                reply.list("agents").stream().map(Fields::plain).toList();
        Agents page = new Agents(agents, reply.number("total"));
        return reply.flag("partial") ? page.asPartial() : page;
    }

    /** The access document: the users and the grants, one in each line. */
    public String accessGet() {
        return call("ACCESS.GET", Map.of()).text("document");
    }

    /**
     * Replaces the access document. {@code previous} is the document that {@link #accessGet}
     * returned before the change.
     *
     * @throws Mq9Exception.UnavailableError if somebody else has changed the document meanwhile.
     *     Then read it and repeat the change.
     */
    public void accessSet(String document, String previous) {
        Attempts attempts = attempts(Duration.ZERO);
        attempts.isRejectionFinal = true; // the same request would fail again
        byte[] body = Wire.body(Map.of("document", document, "previous", previous));
        attempts.run(() ->
                Wire.decode(
                        connection.request(attempts, Wire.subject("ACCESS.SET"), body, Map.of())));
    }
}
