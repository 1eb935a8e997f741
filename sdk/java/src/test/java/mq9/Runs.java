package mq9;

import static mq9.Driver.OBJECTS;
import static mq9.Driver.duration;
import static mq9.Driver.emit;
import static mq9.Driver.encoded;
import static mq9.Driver.instant;
import static mq9.Driver.withFiles;

import java.nio.file.Path;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicInteger;
import mq9.Driver.Request;

/**
 * The function of a worker: the suite says what each run does, and each of its branches and steps.
 */
final class Runs implements WorkFunction {
    /** An error of a function, which the caller sees. */
    private static final class ScriptedError extends Exception {
        private static final long serialVersionUID = 1;

        ScriptedError(String text) {
            super(text);
        }
    }

    private record Booking(String name, int nights, Integer children) {}

    /** A replay check whose runs the suite controls. */
    static final class Check {
        private final CompletableFuture<List<ReplayReport>> reports;

        Check(Client client, String address, Runs runs) {
            reports =
                    CompletableFuture.supplyAsync(
                            () -> client.checkReplay(address, runs), client.connection.executor);
        }

        public List<Map<String, String>> join() {
            return reports.join().stream()
                    .filter(each -> !each.problem().isEmpty())
                    .map(each -> Map.of("task", each.task(), "problem", each.problem()))
                    .toList();
        }
    }

    private final String worker;
    private final boolean readsSnapshot;
    private final AtomicInteger numbers = new AtomicInteger();

    Runs(String worker, boolean readsSnapshot) {
        this.readsSnapshot = readsSnapshot;
        this.worker = worker;
    }

    @Override
    public Object run(RunningTask task) throws Exception {
        Map<String, Object> record = new LinkedHashMap<>();
        record.put("value", encoded(task.input(Object.class), ""));
        record.put("snapshot", readsSnapshot ? task.snapshot(Object.class) : null);
        record.put("task", task.id());
        record.put("message", encoded(task.message(), ""));
        return announceAndAct("run", worker, record);
    }

    /** Tells the suite that code has begun which it controls. */
    private Object announceAndAct(String event, String on, Map<String, Object> record)
            throws Exception {
        String actor = worker + "." + numbers.incrementAndGet();
        BlockingQueue<Request> requests = requestsFor(actor);
        emit("event", event, "on", on, "id", actor, "ok", Map.of("$record", record));
        return act(actor, requests);
    }

    private static BlockingQueue<Request> requestsFor(String actor) {
        BlockingQueue<Request> requests = new LinkedBlockingQueue<>();
        OBJECTS.put(actor, requests);
        return requests;
    }

    /** Executes the requests for a run, a branch or a try of a step. */
    private Object act(String actor, BlockingQueue<Request> requests) throws Exception {
        Exception last = null;
        try {
            while (true) {
                Request request = requests.take();
                switch (request.call()) {
                    case "linger":
                        return linger(request, actor, requests);
                    case "finish", "fail", "rethrow":
                        emit("id", request.id(), "ok", null);
                        return end(request, last);
                    default:
                        Exception failure = perform(request, actor);
                        last = failure == null ? last : failure;
                }
            }
        } catch (InterruptedException | CancellationException stop) {
            emit("event", "stopped", "on", actor);
            throw stop;
        }
    }

    /** Returns the error of the call, or null. */
    private Exception perform(Request request, String actor) throws InterruptedException {
        try {
            call(request, actor);
            return null;
        } catch (Waits.Suspended | InterruptedException | CancellationException end) {
            emit("id", request.id(), "ok", null);
            throw end;
        } catch (Exception failure) {
            emit("id", request.id(), "error", Driver.describe(failure));
            return failure;
        }
    }

    private void call(Request request, String actor) throws Exception {
        RunningTask task = RunningTask.current();
        Map<String, Object> options = request.options();
        String name =
                !request.args().isEmpty() && request.args().get(0) instanceof String text
                        ? text
                        : "";
        Object result = null;
        switch (request.call()) {
            case "block" -> Thread.sleep(duration(request.args().get(0)).toMillis());
            case "branch" -> {
                BlockingQueue<Request> requests = requestsFor(request.id());
                StepFunction<Object, Exception> code = () -> act(request.id(), requests);
                task.executor()
                        .execute(
                                new FutureTask<>(() ->
                                        name.isEmpty() ? code.call() : task.branch(name, code)));
                result = Map.of("$record", Map.of());
            }
            case "step" ->
                    result =
                            options.remove("type") == null
                                    ? task.step(
                                            name,
                                            Object.class,
                                            stepOptions(request),
                                            () -> tryOnce("try", actor, name))
                                    : task.step(
                                            name,
                                            Long.class,
                                            stepOptions(request),
                                            Runs.<Long>unchecked(
                                                    () -> tryOnce("try", actor, name)));
            case "ask" -> {
                if (!options.remove("type", "booking")) {
                    Driver.answer(request, task);
                    return;
                }
                AskOptions rules = Driver.options(new AskOptions(), options);
                result =
                        Json.normalized(
                                task.ask(request.args().get(0), Booking.class, rules), "answer");
            }
            case "race" -> result = race(task, request.args());
            case "on_abort" ->
                    task.onAbort(
                            name, stepOptions(request), () -> tryOnce("cleanup", worker, name));
            case "sleep" -> {
                if (options.containsKey("at")) {
                    task.sleep(name, instant(options.get("at")));
                } else {
                    task.sleep(name, duration(request.args().get(1)));
                }
            }
            case "wait_for" ->
                    result =
                            options.containsKey("timeout_s")
                                    ? task.waitFor(
                                            name,
                                            Object.class,
                                            duration(options.get("timeout_s")),
                                            options.get("default"))
                                    : task.waitFor(name, Object.class);
            case "wait" -> result = ((Task) OBJECTS.get(name)).result(Object.class);
            case "relay" -> result = task.relay((Task) OBJECTS.get(name), Object.class);
            default -> {
                Driver.answer(request, task);
                return;
            }
        }
        emit("id", request.id(), "ok", encoded(result, ""));
    }

    /** The suite can let a step return a value of another type. */
    @SuppressWarnings("unchecked")
    private static <T> StepFunction<T, Exception> unchecked(StepFunction<?, Exception> function) {
        return (StepFunction<T, Exception>) function;
    }

    private static Object race(RunningTask task, List<Object> signals) {
        List<CompletableFuture<Object>> waits =
                signals.stream()
                        .map(name ->
                                CompletableFuture.supplyAsync(
                                        () -> task.waitFor((String) name, Object.class),
                                        task.executor()))
                        .toList();
        return signals.get(task.first("race", waits));
    }

    private static StepOptions stepOptions(Request request) throws Exception {
        return Driver.options(new StepOptions(), request.options());
    }

    /** Lets the suite decide how a step of a fixed program ends. */
    Object tryOnWorker(String label) throws Exception {
        return tryOnce("try", worker, label);
    }

    private Object tryOnce(String event, String on, String name) throws Exception {
        return announceAndAct(
                event, on, Map.of("name", name, "key", RunningTask.current().stepKey()));
    }

    /** Returns or throws what {@code finish}, {@code fail} or {@code rethrow} says. */
    private static Object end(Request request, Exception last) throws Exception {
        try {
            if (request.call().equals("rethrow")) {
                throw last;
            }
            return finish(request);
        } catch (Exception failure) {
            throw request.options().containsKey("grouped")
                    ? new CompletionException(failure)
                    : failure;
        }
    }

    /** The function ignores that it is stopped, and ends with the next request. */
    private static Object linger(Request request, String run, BlockingQueue<Request> requests)
            throws Exception {
        emit("id", request.id(), "ok", null);
        while (true) {
            try {
                Request last = requests.take();
                emit("id", last.id(), "ok", null);
                return finish(last);
            } catch (InterruptedException stop) {
                emit("event", "stopped", "on", run);
            }
        }
    }

    private static Object finish(Request request) throws Exception {
        if (request.call().equals("finish")) {
            return request.args().get(0) instanceof Path file
                    ? ResultFile.of(file)
                    : withFiles(request.args().get(0));
        }
        String reason = (String) request.args().get(0);
        if (request.options().containsKey("state")) {
            throw new Mq9Exception.TaskFailed(reason, (String) request.options().get("state"));
        }
        if (request.options().containsKey("delay_s")) {
            throw new RetryLater(duration(request.options().get("delay_s")), reason);
        }
        if (request.options().containsKey("at")) {
            throw new RetryLater(instant(request.options().get("at")), reason);
        }
        if (request.options().containsKey("abrupt")) {
            throw new StackOverflowError(reason);
        }
        throw new ScriptedError(reason);
    }
}
