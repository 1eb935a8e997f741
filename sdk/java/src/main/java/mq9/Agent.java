package mq9;

import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CancellationException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Function;

/**
 * A registered agent. {@link Client#agent} creates it.
 *
 * <p>Several programs can run the same agent, and share its messages. The broker tracks each of
 * them as an <i>instance</i>: the agent has the card of the newest one, and ends with the last one.
 */
public final class Agent implements AutoCloseable {
    private static final int TTL_S = 86_400; // an agent that stays away for a day is removed

    volatile String leaseId = ""; // of the lease to which the broker has attached it
    volatile boolean isReportDue; // the broker may lack its latest report
    volatile boolean isUnavailable; // its latest report says that its last worker has failed

    private final Client client;
    private final String name;
    private final AgentMailbox mailbox;
    private final String userKey; // empty if the agent has its own key
    private final Declarations declarations;
    private final MailboxSettings settings;
    private volatile String address; // with its owner token
    private final Map<String, Object> card;
    private final Map<String, Object> lastReport = new ConcurrentHashMap<>();
    private final String instance = Wire.randomHex(8);
    private final Event closing = new Event();
    private final ReentrantLock registration =
            new ReentrantLock(); // no REGISTER may follow the UNREGISTER
    private volatile boolean hasWarned;
    private volatile Runnable release = () -> {}; // ends this instance in OwnAgents

    Agent(Client client, String name, String description, AgentOptions options) {
        if (AgentNames.clean(name).isEmpty()) {
            throw Mq9Exception.invalidRequest("an agent needs a name");
        }
        String key = options.get("key", "");
        this.client = client;
        this.name = name;
        this.declarations = new Declarations(options);
        this.settings = options.get("settings", new MailboxSettings());
        this.userKey = key.isEmpty() ? AgentKey.own() : "";
        this.mailbox =
                new AgentMailbox(
                        client, name, options.get("mailbox", ""), key.isEmpty() ? userKey : key);
        this.card = new LinkedHashMap<>(options.get("card", Map.<String, Object>of()));
        this.card.putAll(
                Map.of("name", name, "heartbeat", Heartbeats.INTERVAL.toSeconds(), "ttl", TTL_S));
        if (!description.isEmpty()) {
            this.card.put("description", description);
        }
        card.put("instance", instance);
        card.putIfAbsent("program", programName());
        lastReport.put("program", programName());
        try {
            register();
        } catch (RuntimeException failure) {
            release.run();
            throw failure;
        }
    }

    /** The name. */
    public String name() {
        return name;
    }

    /**
     * The address of its mailbox. Other programs can only send to it. The program that runs the
     * agent can also read it.
     */
    public String address() {
        return Wire.publicAddress(address);
    }

    /** Runs the function for each message of the agent, in the background. */
    public Consumer work(WorkFunction function) {
        return work(function, new ConsumeOptions());
    }

    /**
     * Runs the function for each message of the agent, in the background. {@link Consumer#join}
     * waits for the end.
     */
    public Consumer work(WorkFunction function, ConsumeOptions options) {
        Consumer worker = new Consumer(client, address, options, function);
        worker.isAgent = true;
        worker.start();
        return worker;
    }

    /** Ends the previous registration in OwnAgents. */
    private void replaceRelease(Runnable next) {
        release.run();
        release = next;
    }

    /** Creates the mailbox, if it does not exist, and registers the agent. */
    private void register() {
        address = mailbox.open();
        // With access control, a request without the token is forbidden, and the client tries no
        // key.
        String key = client.connection.needsCredentials() ? "" : userKey;
        replaceRelease(client.ownAgents.add(name, address, key));
        if (!settings.fields.isEmpty()) {
            client.mailboxUpdate(address, settings);
        }
        Map<String, Object> entry =
                new LinkedHashMap<>(card); // reported fields would invalidate its signature
        entry.put("mailbox", address);
        Map<String, String> declared = declarations.headers(client, mailbox);
        Fields reply;
        try {
            reply = attach(lease -> client.register(entry, joined(declared, lease)));
        } catch (Mq9Exception.UnavailableError | CancellationException failure) {
            client.heartbeats.replaceLease(); // the broker may have registered the agent
            throw failure;
        }
        declarations.onRegistered(reply);
        if (reply.map().get("other_programs") instanceof List<?> programs && !programs.isEmpty()) {
            warnOf(String.valueOf(programs.get(0)));
        }
    }

    /**
     * Sends a REGISTER or a REPORT, which also attaches the agent to the lease, unless it has
     * stopped.
     */
    private Fields attach(Function<Map<String, String>, Fields> sendWithHeaders) {
        String lease = client.heartbeats.leaseId;
        Fields reply =
                sendWithHeaders.apply(closing.isSet() ? Map.of() : Map.of("mq9-lease", lease));
        leaseId = reply.flag("leased") ? lease : "";
        return reply;
    }

    private static Map<String, String> joined(Map<String, String> some, Map<String, String> more) {
        Map<String, String> headers = new LinkedHashMap<>(some);
        headers.putAll(more);
        return headers;
    }

    /**
     * Copies of one program share an agent on purpose. Two different ones probably have the same
     * name by accident.
     */
    private void warnOf(String program) {
        if (!hasWarned) {
            hasWarned = true;
            String effect =
                    "the program "
                            + program
                            + " also runs the agent "
                            + name
                            + ", and gets a part of its messages";
            Connection.log(effect + ": different agents need different names", null);
        }
    }

    /** The main class or the file of the program, so that others see who runs the agent. */
    private static String programName() {
        String command = System.getProperty("sun.java.command", "").split(" ", 2)[0];
        return command.substring(command.lastIndexOf('/') + 1);
    }

    /**
     * Tells the registry the state of the agent, for example {@code status}. The fields stay until
     * they are replaced.
     */
    public void report(Map<String, ?> fields) {
        lastReport.putAll(fields);
        registration.lock();
        try {
            sendReport();
        } catch (Mq9Exception.NotFound unknown) {
            if (closing.isSet()) {
                throw unknown;
            }
            register();
            sendReport();
        } finally {
            registration.unlock();
        }
    }

    private void sendReport() {
        Map<String, Object> report = new LinkedHashMap<>(lastReport);
        report.putAll(identity());
        isUnavailable = client.heartbeats.hasLostWorkers(this);
        if (isUnavailable) {
            report.put("status", "unavailable");
        }
        isReportDue = true;
        attach(headers -> client.callWith(Duration.ZERO, headers, "AGENT.REPORT", report));
        isReportDue = false;
    }

    private Map<String, String> identity() {
        return Map.of("name", name, "mailbox", address, "instance", instance);
    }

    /**
     * Ends the heartbeats, and unregisters the agent if no other program runs it. The client calls
     * this too.
     */
    @Override
    public void close() {
        if (closing.isSet()) {
            return;
        }
        closing.set();
        client.heartbeats.agents.remove(this);
        registration.lock();
        try {
            client.agentUnregister(identity());
        } catch (Mq9Exception.NotFound repeated) {
            return; // a repeated request does not find the agent any more
        } catch (Mq9Exception failure) {
            client.heartbeats.replaceLease();
            Connection.log(name + " is not unregistered, and expires later", failure);
        } catch (CancellationException interrupt) {
            client.heartbeats.replaceLease();
            throw interrupt;
        } finally {
            replaceRelease(() -> {});
            registration.unlock();
        }
    }
}
