package mq9;

import static mq9.Habits.check;
import static mq9.Habits.checkEqual;

import java.io.IOException;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorCompletionService;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.FutureTask;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/**
 * Threads and exceptions as Java programs use them. The oracle is the first run. {@link Habits}
 * runs these tests.
 */
final class Concurrency {
    private static final Duration DAY = Duration.ofDays(1);
    private static final Duration DEADLINE =
            Duration.ofSeconds(20); // only a call that hangs reaches it
    private static final List<String> ITEMS = List.of("a", "b", "c", "d");

    private sealed interface Decision {}

    private record Approve(String reason) implements Decision {}

    private record Reject(String reason) implements Decision {}

    private static final class Declined extends IOException {
        final int status;

        Declined(int status) {
            super("status " + status, new SQLException("duplicate", "23505"));
            this.status = status;
        }
    }

    private Concurrency() {}

    static void run(Client client) {
        orderOfCompletion();
        semaphore();
        ownPool();
        transientErrorInAPool(client);
        recordedRace();
        otherWinnerInAThread();
        otherWinnerFromAThread();
        otherWinnerOfNestedThreads();
        sameWinnerOfNestedThreads();
        canceledLoser();
        handledError();
        equalStepsInThreads();
        busyBesideAWait(client);
    }

    private static <T> List<CompletableFuture<T>> each(
            Executor executor, Function<String, T> work) {
        return ITEMS.stream()
                .map(item -> CompletableFuture.supplyAsync(() -> work.apply(item), executor))
                .toList();
    }

    private static String joined(List<CompletableFuture<String>> futures) {
        return futures.stream().map(CompletableFuture::join).collect(Collectors.joining());
    }

    /** What the function returns in its first run, and in a replay. */
    static void checkReplay(Object expected, WorkFunction function) {
        List<Object> seen = new ArrayList<>();
        Simulation simulation =
                new Simulation(task -> {
                    seen.add(function.run(task));
                    task.sleep("replay", DAY);
                    return null;
                });
        simulation.run("go").result(Object.class);
        checkEqual(List.of(expected, expected), seen);
    }

    /** Each step ends when the function has seen the next item. */
    private static void orderOfCompletion() {
        checkReplay(
                "dcba",
                task -> {
                    Map<String, CompletableFuture<String>> turns = new HashMap<>();
                    ExecutorCompletionService<String> ended =
                            new ExecutorCompletionService<>(task.executor());
                    for (String item : ITEMS) {
                        CompletableFuture<String> turn =
                                turns.computeIfAbsent(item, missing -> new CompletableFuture<>());
                        ended.submit(() ->
                                task.step(
                                        "quote",
                                        String.class,
                                        new StepOptions().input(item),
                                        turn::get));
                    }
                    StringBuilder order = new StringBuilder();
                    for (String item : List.of("d", "c", "b", "a")) {
                        turns.get(item).complete(item);
                        order.append(ended.take().get());
                    }
                    return order.toString();
                });
    }

    /** The replay admits the items in the opposite order. */
    private static void semaphore() {
        List<String> order = new ArrayList<>(ITEMS);
        AtomicInteger calls = new AtomicInteger();
        checkReplay(
                "a4b3c2d1",
                task -> {
                    Collections.reverse(order);
                    List<Semaphore> permits = Stream.of(1, 0, 0, 0, 0).map(Semaphore::new).toList();
                    return joined(
                            each(
                                    task.executor(),
                                    item -> {
                                        permits.get(order.indexOf(item)).acquireUninterruptibly();
                                        try {
                                            StepOptions options =
                                                    new StepOptions().input(Map.of("page", item));
                                            return task.step(
                                                    "read",
                                                    String.class,
                                                    options,
                                                    () -> item + calls.incrementAndGet());
                                        } finally {
                                            permits.get(order.indexOf(item) + 1).release();
                                        }
                                    }));
                });
    }

    private static void ownPool() {
        ExecutorService pool = Executors.newFixedThreadPool(2);
        try {
            checkReplay(
                    "abcd",
                    task -> joined(each(pool, item -> task.branch(item, () -> letter(item)))));
        } finally {
            pool.shutdown();
        }
    }

    private static String letter(String item) {
        RunningTask task = RunningTask.current();
        String draft = task.step("write", String.class, () -> item);
        return task.step("write", String.class, () -> draft);
    }

    /** The next job of a thread is no reaction to the error of its previous one. */
    private static void transientErrorInAPool(Client client) {
        String box =
                client.mailboxCreate("", new MailboxOptions().retryDelay(Duration.ZERO)).address();
        ExecutorService pool = Executors.newSingleThreadExecutor();
        AtomicInteger calls = new AtomicInteger();
        Function<String, String> read =
                item -> {
                    if (calls.incrementAndGet() == 1) {
                        throw new IllegalStateException("busy");
                    }
                    return item;
                };
        Consumer worker =
                client.work(
                        box,
                        task -> {
                            List<CompletableFuture<String>> pages =
                                    each(
                                            pool,
                                            item ->
                                                    task.step(
                                                            "read",
                                                            String.class,
                                                            new StepOptions().input(item),
                                                            () -> read.apply(item)));
                            pages.get(ITEMS.size() - 1).join();
                            return joined(pages);
                        });
        try {
            checkEqual("abcd", client.submit(box, "go").result(String.class, DEADLINE));
            checkEqual(ITEMS.size() + 1, calls.get());
        } finally {
            worker.close();
            pool.shutdown();
        }
    }

    /** In the replay, the other future has ended too. */
    private static void recordedRace() {
        CompletableFuture<String> slow = new CompletableFuture<>();
        checkReplay(
                1,
                task -> {
                    int winner =
                            task.first(
                                    "race",
                                    List.of(slow, CompletableFuture.completedFuture("fast")));
                    slow.complete("slow");
                    return winner;
                });
    }

    /**
     * A thread has received no outcome itself, and acts on the winner among its own threads.
     * Another thread waits for a semaphore, so a new winner looks like the next item.
     */
    private static void otherWinnerInAThread() {
        List<String> orders = new CopyOnWriteArrayList<>();
        AtomicInteger runs = new AtomicInteger();
        WorkFunction function =
                task -> {
                    String winner = runs.incrementAndGet() == 1 ? "a" : "b"; // as IO would choose
                    order(task, "sample", orders); // shows that the input is the same in each run
                    Semaphore permit = new Semaphore(0);
                    Runnable race =
                            () -> {
                                try {
                                    each(task.executor(), item -> quote(task, item))
                                            .forEach(CompletableFuture::join);
                                    order(task, winner, orders);
                                } finally {
                                    permit.release();
                                }
                            };
                    CompletableFuture<Void> queued =
                            CompletableFuture.runAsync(
                                    permit::acquireUninterruptibly, task.executor());
                    CompletableFuture.runAsync(race, task.executor()).get();
                    queued.get();
                    task.sleep("replay", DAY);
                    return null;
                };
        Forms.checkFails("paused", function);
        checkEqual(List.of("sample", "a"), orders);
    }

    /** The function acts on the winner of a race that one of its threads has read. */
    private static void otherWinnerFromAThread() {
        List<String> orders = new CopyOnWriteArrayList<>();
        AtomicInteger runs = new AtomicInteger();
        WorkFunction function =
                task -> {
                    String winner = runs.incrementAndGet() == 1 ? "a" : "b"; // as IO would choose
                    FutureTask<String> race = new FutureTask<>(() -> raceQuotes(task, winner));
                    task.executor().execute(race);
                    order(task, race.get(), orders);
                    task.sleep("replay", DAY);
                    return null;
                };
        Forms.checkFails("paused", function);
        checkEqual(List.of("a"), orders);
    }

    /** The thread that has read the race ends, so only its loser shows the race. */
    private static void otherWinnerOfNestedThreads() {
        List<String> orders = new CopyOnWriteArrayList<>();
        Forms.checkFails("paused", orderAfterNestedRace("a", "b", orders));
        checkEqual(List.of("a"), orders);
    }

    private static void sameWinnerOfNestedThreads() {
        List<String> orders = new CopyOnWriteArrayList<>();
        checkReplay("a", orderAfterNestedRace("a", "a", orders));
        checkEqual(List.of("a"), orders);
    }

    private static WorkFunction orderAfterNestedRace(
            String firstWinner, String laterWinner, List<String> orders) {
        AtomicInteger runs = new AtomicInteger();
        return task -> {
            String winner = runs.incrementAndGet() == 1 ? firstWinner : laterWinner;
            Executor threads = task.executor();
            CompletableFuture<Void> slowQuote = new CompletableFuture<>();
            FutureTask<String> race =
                    new FutureTask<>(() -> {
                        threads.execute(slowQuote::join);
                        CompletableFuture.runAsync(() -> quote(task, "a"), threads).join();
                        return winner;
                    });
            threads.execute(race);
            try {
                order(task, race.get(), orders);
            } finally {
                slowQuote.complete(null);
            }
            task.sleep("replay", DAY);
            return winner;
        };
    }

    private static String raceQuotes(RunningTask task, String winner) throws InterruptedException {
        ExecutorCompletionService<String> ended = new ExecutorCompletionService<>(task.executor());
        ended.submit(() -> quote(task, "a"));
        ended.submit(() -> quote(task, "b"));
        ended.take();
        ended.take();
        return winner;
    }

    private static String quote(RunningTask task, String item) {
        return task.step("quote", String.class, new StepOptions().input(item), () -> item);
    }

    private static void order(RunningTask task, String item, List<String> orders) {
        StepOptions options = new StepOptions().input(Map.of("item", item));
        task.step("order", Boolean.class, options, () -> orders.add(item));
    }

    private static void canceledLoser() {
        CountDownLatch began = new CountDownLatch(1);
        AtomicInteger calls = new AtomicInteger();
        checkReplay(
                1,
                task -> {
                    CountDownLatch started = new CountDownLatch(1);
                    FutureTask<Object> loser =
                            new FutureTask<>(() -> {
                                started.countDown();
                                return task.step(
                                        "slow",
                                        Object.class,
                                        () -> {
                                            calls.incrementAndGet();
                                            began.countDown();
                                            return new CompletableFuture<>().get();
                                        });
                            });
                    CompletableFuture<Void> ended =
                            CompletableFuture.runAsync(loser, task.executor());
                    started.await();
                    task.step("fast", () -> began.await());
                    loser.cancel(true);
                    ended.join();
                    return task.step("count", Integer.class, calls::get);
                });
        checkEqual(1, calls.get());
    }

    private static void handledError() {
        AtomicInteger status = new AtomicInteger(402);
        checkReplay(
                List.of("status 402", 402, "23505", new Reject("no")),
                task -> {
                    try {
                        return task.step(
                                "pay",
                                String.class,
                                () -> {
                                    throw new Declined(status.getAndIncrement());
                                });
                    } catch (Declined declined) {
                        Decision decision =
                                task.step("decide", Decision.class, () -> new Reject("no"));
                        return List.of(
                                declined.getMessage(),
                                declined.status,
                                ((SQLException) declined.getCause()).getSQLState(),
                                decision);
                    }
                });
    }

    private static void equalStepsInThreads() {
        WorkFunction function =
                task -> {
                    CompletableFuture<Void> forked = new CompletableFuture<>();
                    List<CompletableFuture<String>> letters =
                            each(
                                    task.executor(),
                                    item -> {
                                        forked.join();
                                        return task.step("write", String.class, () -> item);
                                    });
                    forked.complete(null);
                    return joined(letters);
                };
        List<TaskStep> steps = new Simulation(function).run("go").steps();
        check(
                steps.stream().anyMatch(step -> step.error().contains("cannot be told apart")),
                steps);
        String text = "";
        try {
            checkReplay("abcd", function);
        } catch (AssertionError paused) {
            text = paused.getMessage();
        }
        check(text.contains("paused"), text);
    }

    /** The second task waits for the worker, so a run that only waits would end at once. */
    private static void busyBesideAWait(Client client) {
        String box = client.mailboxCreate().address();
        TaskGroup group = client.submitMany(box, List.of(1200, 0));
        Consumer worker =
                client.work(
                        box,
                        task -> {
                            CompletableFuture.runAsync(
                                    () -> task.waitFor("stop", Boolean.class), task.executor());
                            Thread.sleep(
                                    task.input(Integer.class)); // the work outside steps that this
                            // test is about
                            return task.step("work", String.class, () -> "done");
                        });
        checkEqual(List.of("done", "done"), group.results(String.class, DEADLINE));
        worker.close();
    }
}
