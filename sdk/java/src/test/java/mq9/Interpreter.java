package mq9;

import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Queue;
import java.util.Random;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorCompletionService;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadLocalRandom;
import java.util.stream.Stream;
import mq9.Mq9Exception.TaskFailed;

/**
 * Runs the random programs of sdk/conformance/replay. The README of the conformance suite specifies
 * what it does and prints.
 */
final class Interpreter {
    private static final List<String> FEATURES =
            List.of(
                    "parallel",
                    "io",
                    "races",
                    "cancellation",
                    "waits",
                    "varying",
                    "shared",
                    "sets",
                    "threads",
                    "scopes",
                    "releases");
    private static final int JITTER_MS = 20;
    private static final java.util.logging.Logger LOG =
            java.util.logging.Logger.getLogger(""); // crashes and failed steps are normal

    /** A replay must restore its fields without its constructor. */
    private static final class Overloaded extends RuntimeException {
        final String path;
        final double token = Math.random();

        Overloaded(String path) {
            super(path + " is overloaded");
            this.path = path;
        }
    }

    /** What outlasts the runs of one program. */
    private static final class History {
        final Set<String> known = new HashSet<>(); // the paths whose outcomes a run has seen
        int runs;
        int crashes;
    }

    private static final Map<Long, History> HISTORIES = new ConcurrentHashMap<>();

    private final RunningTask task;
    private final String echo;
    private final Event crash;
    private final Fields program;
    private final History history;
    private final int number;
    private final String release;
    private final String token = UUID.randomUUID().toString();
    private int newsCount;
    private volatile boolean isCrashing;
    private volatile boolean hasEnded;

    private Interpreter(RunningTask task, String echo, Event crash) {
        this.task = task;
        this.echo = echo;
        this.crash = crash;
        this.program = Fields.of(task.input(Object.class));
        this.history = HISTORIES.computeIfAbsent(program.number("seed"), seed -> new History());
        this.number = ++history.runs;
        this.release = number > 1 ? program.text("release") : "none";
    }

    public static void main(String[] arguments) throws IOException {
        LOG.setLevel(java.util.logging.Level.OFF);
        Client client =
                Mq9.connect(arguments[0], new ConnectOptions().timeout(Duration.ofMinutes(1)));
        for (String address : List.of(arguments).subList(2, arguments.length)) {
            client.connection.executor.execute(() -> serve(client, address, arguments[1]));
        }
        System.out.println(Json.write(Map.of("features", FEATURES)));
        System.in.readAllBytes();
        System.out.flush();
        Runtime.getRuntime().halt(0);
    }

    private static void serve(Client client, String address, String echo) {
        while (true) {
            Event crash = new Event();
            Consumer worker =
                    client.work(address, task -> new Interpreter(task, echo, crash).runProgram());
            crash.await();
            worker.close();
        }
    }

    private Object runProgram() {
        try {
            try {
                StepFunction<String, RuntimeException> root = () -> run(program.object("root"));
                if (usesForms()) {
                    task.timeout("day", Duration.ofDays(1), root);
                } else {
                    root.call();
                }
            } catch (Overloaded | TaskFailed | Mq9Exception.RequestTimeout failure) {
                if (program.flag("in_contract")) {
                    boolean defers = program.flag("retries");
                    throw defers ? new RetryLater(Duration.ZERO, "later", failure) : failure;
                }
                decide("failure", failure.getClass().getSimpleName());
            }
            call(stepNode("end", "end"));
            if (isCrashing) {
                new Event().await();
            }
            return null;
        } finally {
            hasEnded = true;
        }
    }

    /** Half of the scoped programs get their scopes from a timeout and from fan-outs. */
    private boolean usesForms() {
        return program.flag("scoped") && program.number("seed") % 2 == 1;
    }

    private void print(String kind, String path, Object value) {
        if (!hasEnded) {
            System.out.println(
                    Json.write(Arrays.asList(program.number("seed"), number, kind, path, value)));
        }
    }

    private void observe(String kind, String path, Object value) {
        synchronized (history) {
            if (isCrashing || hasEnded) {
                return;
            }
            print(kind, path, value);
            newsCount += history.known.add(path) ? 1 : 0;
            if (history.crashes < program.number("crashes")
                    && newsCount == program.number("stride")) {
                history.crashes++;
                isCrashing = true;
                crash.set();
            }
        }
    }

    /** Injected to vary the order of events. Nothing relies on its length. */
    private static void jitter() {
        Random random = ThreadLocalRandom.current();
        Event.sleep(Duration.ofMillis(random.nextBoolean() ? 0 : random.nextInt(JITTER_MS)));
    }

    private String run(Fields node) {
        if (node.flag("first_io")) {
            jitter();
        }
        if (node.flag("is_changed") && release.equals("added step")) {
            call(stepNode("added", node.text("path") + "+"));
        }
        if (node.has("children")) {
            block(node, node.list("children"));
        } else {
            call(node);
        }
        if (node.flag("then_io")) {
            jitter();
        }
        return node.text("path");
    }

    // --- Calls

    private static Fields stepNode(String name, String path) {
        return new Fields(Map.of("kind", "step", "name", name, "path", path, "form", "input"));
    }

    private void call(Fields node) {
        String path = node.text("path");
        String kind =
                switch (node.text("kind")) {
                    case "sleep" -> "other";
                    case "signal", "poll" -> "signal";
                    default -> "own";
                };
        try {
            observe(kind, path, begin(node));
        } catch (Overloaded failure) {
            observe("own", path, List.of(failure.path, failure.token, failure.getMessage()));
            throw failure;
        } catch (TaskFailed | Mq9Exception.RequestTimeout failure) {
            observe("other", path, List.of(failure.getClass().getSimpleName(), "failed"));
            throw failure;
        }
    }

    private Object begin(Fields node) {
        String name = node.text("name");
        String path = node.text("path");
        String extra =
                switch (program.text("varying")) {
                    case "token" -> token;
                    case "uuid" -> UUID.randomUUID().toString();
                    case "sometimes" -> Math.random() < 1.0 / 3 ? token : "v1";
                    default -> "v1";
                };
        Object payload = Map.of("path", path, "shared", node.text("shared"), "extra", extra);
        long digit = path.charAt(path.length() - 1) - '0';
        return switch (node.text("kind")) {
            case "sleep" -> {
                task.sleep(name, Duration.ofMillis(JITTER_MS * (1 + 2 * digit)));
                yield null;
            }
            case "signal" -> task.waitFor(name, Object.class);
            case "poll" ->
                    task.waitFor(name, Object.class, Duration.ofMillis(JITTER_MS * digit), null);
            case "question" -> task.ask(payload, Object.class, new AskOptions().name(name));
            case "subtask" -> task.call(echo, payload, Object.class, new SendOptions().name(name));
            default -> step(node, payload);
        };
    }

    private Object step(Fields node, Object payload) {
        String kind = node.text("kind");
        String path = node.text("path");
        StepOptions options = new StepOptions();
        if (node.text("form").equals("input")) {
            options.input(payload);
        }
        if (kind.equals("retried")) {
            options.attempts(2).retryDelay(Duration.ofMillis(JITTER_MS / 2));
        } else if (kind.equals("slow")) {
            options.timeout(Duration.ofMillis(JITTER_MS / 4));
        }
        StepFunction<Object, RuntimeException> work =
                () -> {
                    print("key", path, task.stepKey());
                    jitter();
                    if (List.of("flaky", "retried").contains(kind) && Math.random() < 0.5) {
                        throw new Overloaded(path);
                    }
                    return List.of(path, Math.random());
                };
        StepFunction<Object, RuntimeException> step =
                () -> task.step(node.text("name"), Object.class, options, work);
        // Steps have no key in this language, so the release adds a scope.
        return release.equals("added key")
                ? task.branch("key " + path.split("=")[0], step)
                : step.call();
    }

    /** Acts on a choice. One that depends on timing counts when its step is stored. */
    private void decide(String path, String choice) {
        call(stepNode("decide", path + "=" + choice));
        if (!isCrashing) {
            print("other", path, choice);
        }
    }

    // --- Blocks

    private void block(Fields node, List<Fields> children) {
        switch (node.text("kind")) {
            case "sequence" -> children.forEach(this::run);
            case "gather" -> fanOut(node, children, children.size());
            case "semaphore" -> fanOut(node, children, 2);
            case "queue" -> {
                Queue<Fields> remaining =
                        new java.util.concurrent.ConcurrentLinkedQueue<>(children);
                Callable<String> consume =
                        () -> {
                            Stream.generate(remaining::poll)
                                    .takeWhile(Objects::nonNull)
                                    .forEach(this::run);
                            return "";
                        };
                joinAll(task.executor(), List.of(consume, consume));
            }
            case "except", "finally" -> guarded(children, node.text("kind").equals("finally"));
            case "race", "select", "as_completed" -> race(node, children);
            default -> contractBlock(node, children);
        }
    }

    private void contractBlock(Fields node, List<Fields> children) {
        String name = node.text("name");
        switch (node.text("kind")) {
            case "map" -> task.map(name, children, this::run, mapOptions(node));
            case "completions" -> completions(node, children);
            case "timeout" -> {
                StepFunction<String, RuntimeException> block = () -> run(children.get(0));
                try {
                    task.timeout(name, Duration.ofMillis(node.number("ms")), block);
                } catch (TimeoutExpiredException expired) {
                    run(children.get(1));
                }
            }
            case "fallback" -> {
                try {
                    run(children.get(0));
                } catch (TaskFailed failure) {
                    run(children.get(1));
                }
            }
            case "patch" -> {
                if (number >= node.number("from_run") && task.patched(name)) {
                    run(children.get(0));
                }
            }
            default -> throw new IllegalArgumentException(node.text("kind"));
        }
    }

    private static MapOptions<Fields> mapOptions(Fields node) {
        int limit = (int) node.number("limit");
        return new MapOptions<Fields>().limit(limit).key(child -> child.text("path"));
    }

    private void completions(Fields node, List<Fields> children) {
        ItemFunction<Fields, String, RuntimeException> item = this::run;
        try (var results = task.asCompleted(node.text("name"), children, item, mapOptions(node))) {
            int place = 0;
            for (var done : results) {
                decide(node.text("path") + "." + ++place, done.result());
                if (place == node.number("take")) {
                    break;
                }
            }
        }
    }

    private void guarded(List<Fields> children, boolean isFinally) {
        try {
            run(children.get(0));
        } catch (Overloaded | TaskFailed | Mq9Exception.RequestTimeout failure) {
            run(children.get(1));
            if (isFinally) {
                throw failure;
            }
            return;
        }
        if (isFinally) {
            run(children.get(1));
        }
    }

    private String branch(Fields node) {
        boolean isScoped = program.flag("scoped") || release.equals("added scopes");
        return isScoped ? task.branch(node.text("path"), () -> run(node)) : run(node);
    }

    private void fanOut(Fields node, List<Fields> children, int limit) {
        if (node.flag("shuffled")) {
            Collections.shuffle(children);
        }
        if (usesForms()) {
            MapOptions<Fields> options =
                    new MapOptions<Fields>().limit(limit).key(child -> child.text("path"));
            task.map(node.text("path"), children, this::run, options);
            return;
        }
        Semaphore permits = new Semaphore(limit);
        List<Callable<String>> branches = new ArrayList<>();
        for (Fields child : children) {
            branches.add(() -> {
                permits.acquire();
                try {
                    return branch(child);
                } finally {
                    permits.release();
                }
            });
        }
        if (!program.text("disorder").equals("threads")) {
            joinAll(task.executor(), branches);
            return;
        }
        var pool = java.util.concurrent.Executors.newFixedThreadPool(limit);
        try {
            joinAll(pool, branches);
        } finally {
            pool.shutdown();
        }
    }

    /** The first error ends this, and the other branches continue. */
    private static void joinAll(Executor executor, List<Callable<String>> branches) {
        BlockingQueue<Future<String>> ended = new java.util.concurrent.LinkedBlockingQueue<>();
        for (Callable<String> branch : branches) {
            executor.execute(
                    new FutureTask<>(branch) {
                        @Override
                        protected void done() {
                            ended.add(this);
                        }
                    });
        }
        branches.forEach(any -> next(ended::take));
    }

    private static String next(StepFunction<Future<String>, InterruptedException> ended) {
        try {
            return ended.call().get();
        } catch (ExecutionException failure) {
            throw Failures.<RuntimeException>rethrow(failure.getCause());
        } catch (InterruptedException interrupt) {
            throw Event.interrupted();
        }
    }

    private void race(Fields node, List<Fields> children) {
        var ended = new ExecutorCompletionService<String>(task.executor());
        List<Future<String>> branches =
                children.stream().map(child -> ended.submit(() -> branch(child))).toList();
        if (node.text("kind").equals("as_completed")) {
            for (int place = 0; place < branches.size(); place++) {
                decide(node.text("path") + "." + place, next(ended::take));
            }
            return;
        }
        String winner;
        try {
            winner = next(ended::take);
        } finally {
            if (node.text("kind").equals("select")) {
                branches.forEach(branch -> branch.cancel(true));
            }
        }
        decide(node.text("path"), winner);
    }
}
