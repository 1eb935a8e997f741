package mq9;

import static mq9.Concurrency.checkReplay;
import static mq9.Habits.check;
import static mq9.Habits.checkEqual;

import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Collectors;
import mq9.Mq9Exception.TaskFailed;

/** Fan-outs and timeouts with threads. {@link Habits} runs these tests. */
final class Forms {
    private static final Duration DAY = Duration.ofDays(1);
    private static final Duration DEADLINE =
            Duration.ofSeconds(20); // only a call that hangs reaches it
    private static final List<String> ITEMS = List.of("a", "b", "c", "d");
    private static final MapOptions<String> TWO = new MapOptions<String>().limit(2);

    private Forms() {}

    static void run(Client client) {
        nestedFormsWithCrashes();
        timeoutAroundAFanOut();
        blockSeesACallBeforeItsOutcome();
        caughtErrorOfAnItem();
        stopSparesACompletedItem();
        formsInsideAStep();
        nestedKeysFollowTheItems();
        invalidCalls();
        compensations();
        nativeTimeout();
        passingErrorInTheLoop(client);
        timeoutEndsAStep(client);
    }

    private static String upper(RunningTask task, String item, List<String> effects) {
        return task.step(
                "upper",
                String.class,
                () -> {
                    effects.add(item);
                    return item.toUpperCase(Locale.ROOT);
                });
    }

    private static void nestedFormsWithCrashes() {
        List<String> effects = new CopyOnWriteArrayList<>();
        ItemFunction<String, String, RuntimeException> words =
                prefix -> {
                    RunningTask task = RunningTask.current();
                    ItemFunction<String, String, RuntimeException> word =
                            item -> upper(task, prefix + item, effects);
                    return String.join(
                            "",
                            task.timeout("day", DAY, () -> task.map("inner", ITEMS, word, TWO)));
                };
        WorkFunction function = task -> task.map("outer", List.of("x", "y"), words);
        checkEqual(
                List.of("XAXBXCXD", "YAYBYCYD"),
                new Simulation(function).runWithCrashes("go").result(Object.class));
        checkEqual(8, effects.size());
    }

    /** Otherwise a replay can cancel the body of a timeout before that has begun. */
    private static void blockSeesACallBeforeItsOutcome() {
        WorkFunction function =
                task -> {
                    List<String> events = new CopyOnWriteArrayList<>();
                    Block block = new Block(task.ownRun(), null);
                    block.onCall = opened -> events.add("call");
                    block.onDelivery = () -> events.add("outcome");
                    task.ownRun().branches.current().inBlock(block, "block", task::uuid);
                    task.sleep("replay", DAY);
                    return events;
                };
        checkEqual(
                List.of("call", "outcome"),
                new Simulation(function).run("go").result(Object.class));
    }

    private static void timeoutAroundAFanOut() {
        List<String> effects = new CopyOnWriteArrayList<>();
        WorkFunction function =
                task -> {
                    try {
                        return task.timeout(
                                "day",
                                DAY,
                                () ->
                                        task.map(
                                                "wait",
                                                ITEMS,
                                                item -> {
                                                    upper(task, item, effects);
                                                    return task.waitFor(item, Object.class);
                                                },
                                                TWO));
                    } catch (TimeoutExpiredException expired) {
                        task.sleep("replay", DAY);
                        return "expired";
                    }
                };
        checkEqual(
                "expired", new Simulation(function).signal("a", 1).run("go").result(String.class));
        checkEqual(List.of("a", "b", "c"), effects.stream().sorted().toList());
    }

    private static void caughtErrorOfAnItem() {
        checkReplay(
                "no b",
                task -> {
                    try {
                        return task.map(
                                "pay",
                                ITEMS,
                                item -> {
                                    if (item.equals("b")) {
                                        task.step(
                                                "decline",
                                                () -> {
                                                    throw new IOException("no " + item);
                                                });
                                    }
                                    return task.waitFor("never", Object.class);
                                },
                                TWO);
                    } catch (IOException declined) {
                        return declined.getMessage();
                    }
                });
    }

    /**
     * A release changes the item "a", which has completed before "b" stops the fan-out. So the
     * replay reaches the stop while "a" is still in its first call.
     */
    private static void stopSparesACompletedItem() {
        List<String> effects = new CopyOnWriteArrayList<>();
        AtomicInteger runs = new AtomicInteger();
        ItemFunction<String, String, IOException> pay =
                item -> {
                    RunningTask task = RunningTask.current();
                    if (item.equals("b")) {
                        throw new IOException("no b");
                    }
                    StepFunction<String, RuntimeException> step =
                            () ->
                                    task.step(
                                            "pay",
                                            String.class,
                                            new StepOptions().input(item),
                                            () -> "paid " + effects.add("pay"));
                    if (runs.get() == 1) {
                        return step.call();
                    }
                    String receipt = task.branch("added scope", step);
                    task.step("report", () -> effects.add("report"));
                    return receipt;
                };
        checkReplay(
                "no b",
                task -> {
                    runs.incrementAndGet();
                    try {
                        return task.map("items", ITEMS, pay, new MapOptions<String>().limit(1));
                    } catch (IOException declined) {
                        return declined.getMessage();
                    }
                });
        checkEqual(List.of("pay", "report"), effects);
    }

    private static void formsInsideAStep() {
        List<String> effects = new CopyOnWriteArrayList<>();
        WorkFunction function =
                task ->
                        task.step(
                                "all",
                                Object.class,
                                () ->
                                        task.timeout(
                                                "day",
                                                DAY,
                                                () ->
                                                        task.map(
                                                                "upper",
                                                                ITEMS,
                                                                item -> upper(task, item, effects),
                                                                TWO)));
        Simulation.Outcome outcome = new Simulation(function).run("go");
        checkEqual(List.of("A", "B", "C", "D"), outcome.result(Object.class));
        checkEqual(List.of("all"), outcome.steps().stream().map(TaskStep::name).toList());
    }

    /** The items reach their nested steps in another order in the second try. */
    private static void nestedKeysFollowTheItems() {
        List<List<String>> tries = new CopyOnWriteArrayList<>();
        WorkFunction function =
                task ->
                        task.step(
                                "all",
                                Object.class,
                                new StepOptions().attempts(2),
                                () -> {
                                    tries.add(nestedKeys(task, tries.isEmpty() ? "a" : "b"));
                                    if (tries.size() == 1) {
                                        throw new IOException("busy");
                                    }
                                    return null;
                                });
        new Simulation(function).run("go").result(Object.class);
        checkEqual(tries.get(0), tries.get(1));
        checkEqual(2, new HashSet<>(tries.get(0)).size());
    }

    private static List<String> nestedKeys(RunningTask task, String firstItem) {
        CompletableFuture<Object> hasFirstKey = new CompletableFuture<>();
        return task.map(
                "keys",
                List.of("a", "b"),
                item -> {
                    if (!item.equals(firstItem)) {
                        hasFirstKey.join();
                    }
                    String key = task.step("key", String.class, task::stepKey);
                    hasFirstKey.complete(null);
                    return key;
                });
    }

    static void checkFails(String text, WorkFunction function) {
        String reason = "";
        try {
            new Simulation(function).run("go").result(Object.class);
        } catch (TaskFailed | AssertionError failure) {
            reason = failure.getMessage();
        }
        check(reason.contains(text), text + " is not in: " + reason);
    }

    private static void invalidCalls() {
        checkFails("has none", task -> task.map("set", new HashSet<>(ITEMS), item -> item));
        checkFails(
                "same key",
                task ->
                        task.map(
                                "keys",
                                ITEMS,
                                item -> item,
                                new MapOptions<String>().key(String::length)));
        checkFails(
                "`save` cannot",
                task ->
                        task.timeout(
                                "day",
                                DAY,
                                () -> {
                                    task.save(1);
                                    return null;
                                }));
        AtomicInteger runs = new AtomicInteger();
        checkFails(
                "items of a fan-out",
                task -> {
                    task.map("changed", List.of(runs.incrementAndGet()), item -> item);
                    task.sleep("replay", DAY);
                    return null;
                });
    }

    private static void compensations() {
        List<String> effects = new CopyOnWriteArrayList<>();
        WorkFunction function =
                task -> {
                    task.map(
                            "book",
                            ITEMS,
                            item -> {
                                task.onAbort("undo", () -> effects.add(item));
                                return item;
                            },
                            new MapOptions<String>().limit(1));
                    throw new TaskFailed("no flight");
                };
        new Simulation(function).run("go");
        checkEqual(List.of("d", "c", "b", "a"), effects);
    }

    private static void nativeTimeout() {
        for (boolean hasLimit : List.of(true, false)) {
            WorkFunction function =
                    task -> {
                        CompletableFuture<Boolean> answer =
                                CompletableFuture.supplyAsync(
                                        () -> task.approve("Send?"), task.executor());
                        return hasLimit ? answer.get(1, TimeUnit.HOURS) : answer.get();
                    };
            List<TaskStep> steps = new Simulation(function).answer("Send?", true).run("go").steps();
            checkEqual(
                    hasLimit,
                    steps.stream().anyMatch(step -> step.error().contains("task.timeout")));
        }
    }

    private static Task submitTo(Client client, WorkFunction function) {
        String box =
                client.mailboxCreate("", new MailboxOptions().retryDelay(Duration.ZERO)).address();
        client.work(box, function, new ConsumeOptions().strict(true));
        return client.submit(box, "go");
    }

    /** The first attempt records that the loop has left. The next one must continue all items. */
    private static void passingErrorInTheLoop(Client client) {
        List<String> effects = new CopyOnWriteArrayList<>();
        AtomicInteger reports = new AtomicInteger();
        Task submitted =
                submitTo(
                        client,
                        task -> {
                            List<String> seen = new ArrayList<>();
                            try (var results =
                                    task.asCompleted(
                                            "upper",
                                            ITEMS,
                                            item -> {
                                                if (!item.equals("a")) {
                                                    task.sleep("later", Duration.ofMillis(300));
                                                }
                                                return upper(task, item, effects);
                                            },
                                            TWO)) {
                                for (var done : results) {
                                    task.step(
                                            "report",
                                            () -> {
                                                if (reports.incrementAndGet() == 1) {
                                                    throw new IOException("busy");
                                                }
                                            });
                                    seen.add(done.result());
                                }
                            }
                            task.sleep("replay", Duration.ofMillis(2500));
                            return seen.stream().sorted().collect(Collectors.joining());
                        });
        checkEqual("ABCD", submitted.result(String.class, DEADLINE));
        checkEqual(ITEMS, effects.stream().sorted().toList());
    }

    /** The step ignores its interrupt. An uncaught expiry needs no further attempt. */
    private static void timeoutEndsAStep(Client client) {
        CompletableFuture<Object> never = new CompletableFuture<>();
        Task submitted =
                submitTo(
                        client,
                        task ->
                                task.timeout(
                                        "short",
                                        Duration.ofMillis(200),
                                        () -> task.step("hang", Object.class, never::join)));
        try {
            check(false, submitted.result(Object.class, DEADLINE));
        } catch (TaskFailed expired) {
            check(expired.text().contains("has expired"), expired);
            checkEqual(1, submitted.attempts().size());
        } finally {
            never.complete(null);
        }
    }
}
