package mq9;

import static mq9.Habits.check;
import static mq9.Habits.checkEqual;

import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;

/** Steps as Java programs write them, in a {@link Simulation}. {@link Habits} runs these tests. */
final class Simulations {
    private static final Duration DAY = Duration.ofDays(1);

    private record Draft(String text, int number) {}

    private Simulations() {}

    static void run() {
        stepsInThreads();
        deadlines();
        cleanup();
        caughtEnd();
        missingScript();
        fallbackWithoutAnAgent();
        cancellation();
        lateAnswers();
        lateSignals();
        timeoutOfASlowThread();
        reportOfRepeats();
        itemsThatCompleteApartAreNoRepeat();
        stepWithTheNameOfAFanOutRowIsCounted();
        errorReachesTheCallerByDefault();
        errorUsesTheAttemptsOfItsStep();
        caughtErrorIsNotTriedAgain();
        replayIsSilent();
    }

    private static void cancellation() {
        for (String point : List.of("hotel", "rest", "paid", "Fly?", "airline")) {
            List<String> effects = new ArrayList<>();
            Simulation simulation =
                    new Simulation(task -> {
                        task.onAbort("cancel hotel", () -> effects.add("canceled"));
                        task.step("hotel", () -> effects.add("booked"));
                        task.sleep("rest", DAY);
                        task.waitFor("paid", Integer.class, DAY, 0);
                        task.approve("Fly?");
                        task.call("airline", "seat", String.class);
                        task.step("mail", () -> effects.add("mailed"));
                        return null;
                    });
            simulation.answer("Fly?", true).subtask("airline", "7A").cancelAt(point);
            checkEqual("canceled", simulation.run("go").state());
            checkEqual(point + "[booked, canceled]", point + effects);
        }
    }

    private static void lateAnswers() {
        Simulation simulation =
                new Simulation(task -> {
                    try {
                        return task.timeout("review", DAY, () -> task.ask("Who?", String.class));
                    } catch (TimeoutExpiredException late) {
                        return task.ask("Who?", String.class, new AskOptions().timeout(DAY));
                    }
                });
        Object soon = new Simulation.After(DAY.dividedBy(2), "soon");
        Object late = new Simulation.After(DAY.multipliedBy(2), "late");
        checkEqual("soon", simulation.answer("Who?", soon).run("go").result(String.class));
        checkEqual("soon", simulation.answer("Who?", late, soon).run("go").result(String.class));
        checkEqual("failed", simulation.answer("Who?", late, late).run("go").state());
    }

    private static void lateSignals() {
        Simulation simulation =
                new Simulation(task -> {
                    int reminders = 0;
                    while (task.waitFor("paid", Integer.class, DAY, 0) == 0) {
                        reminders++;
                    }
                    return reminders;
                });
        simulation.signal("paid", new Simulation.After(Duration.ofHours(60), 20));
        checkEqual(2, simulation.run("go").result(Integer.class));
        checkEqual(2L, simulation.runWithCrashes("go").elapsed().toDays());
    }

    /** Notices an interrupt late, as a thread on a busy machine does. */
    private static final class SlowThread extends Thread {
        SlowThread(Runnable code) {
            super(code);
        }

        @Override
        public void interrupt() {
            if (currentThread() == this) {
                super.interrupt();
            } else {
                CompletableFuture.delayedExecutor(200, TimeUnit.MILLISECONDS)
                        .execute(super::interrupt);
            }
        }
    }

    private static void timeoutOfASlowThread() {
        Simulation simulation =
                new Simulation(task -> {
                    FutureTask<String> seat = new FutureTask<>(() -> seatInADay(task));
                    new SlowThread(seat).start();
                    return seat.get();
                });
        simulation.signal("seat", new Simulation.After(DAY.multipliedBy(3), "7A"));
        Simulation.Outcome outcome = simulation.run("go");
        checkEqual("none", outcome.result(String.class));
        checkEqual(1L, outcome.elapsed().plusHours(12).toDays());
    }

    private static String seatInADay(RunningTask task) {
        try {
            return task.timeout("limit", DAY, () -> task.waitFor("seat", String.class));
        } catch (TimeoutExpiredException late) {
            return "none";
        }
    }

    private static void reportOfRepeats() {
        AtomicInteger charges = new AtomicInteger();
        AtomicInteger mails = new AtomicInteger();
        Simulation simulation =
                new Simulation(task -> {
                    mails.incrementAndGet();
                    return task.step("charge", Integer.class, charges::incrementAndGet);
                });
        CrashReport report =
                simulation.crashReport("go", Map.of("charges", charges::get, "mails", mails::get));
        checkEqual(
                List.of(
                        new CrashReport.Repeat("mails", "step 'charge'", 2, 1),
                        new CrashReport.Repeat("mails", "the last line", 2, 1)),
                report.repeats());
        checkEqual(List.of(), report.differences());
    }

    /** Without a crash, items can share a row. All other simulations have the limit 1. */
    private static void itemsThatCompleteApartAreNoRepeat() {
        AtomicInteger limit = new AtomicInteger(8);
        List<Integer> items = List.of(1, 2, 3, 4, 5, 6, 7, 8);
        WorkFunction doubles =
                task -> {
                    MapOptions<Integer> options = new MapOptions<>();
                    return task.map("items", items, n -> 2 * n, options.limit(limit.getAndSet(1)));
                };
        checkEqual(List.of(), new Simulation(doubles).crashReport("go", Map.of()).repeats());
    }

    private static void stepWithTheNameOfAFanOutRowIsCounted() {
        AtomicInteger payments = new AtomicInteger(1);
        WorkFunction paysAgain =
                task -> {
                    task.step("pay:start", Object.class, () -> Map.of("keys", List.of("a")));
                    for (int left = payments.getAndSet(2); left > 0; left--) {
                        task.step("pay:done", String.class, () -> "paid");
                    }
                    return null;
                };
        CrashReport report = new Simulation(paysAgain).crashReport("go", Map.of());
        checkEqual("the step 'pay:done'", report.repeats().getFirst().what());
    }

    private static void errorReachesTheCallerByDefault() {
        StepFunction<String, RuntimeException> scan =
                () -> {
                    throw new LinkageError("no library");
                };
        WorkFunction read =
                task -> {
                    try {
                        return task.step("scan", String.class, new StepOptions().attempts(3), scan);
                    } catch (LinkageError missing) {
                        return missing.getMessage();
                    }
                };
        checkEqual("no library", new Simulation(read).run("go").result(String.class));
    }

    private static void errorUsesTheAttemptsOfItsStep() {
        AtomicInteger tries = new AtomicInteger();
        Simulation simulation =
                new Simulation(task -> {
                    try {
                        return task.step(
                                "parse",
                                String.class,
                                new StepOptions().attempts(3).retryErrors(true),
                                () -> {
                                    throw new AssertionError("try " + tries.incrementAndGet());
                                });
                    } catch (Mq9Exception.TaskFailed failure) {
                        task.sleep("forces a replay", DAY);
                        return failure.getCause().toString();
                    }
                });
        checkEqual("java.lang.AssertionError: try 3", simulation.run("go").result(String.class));
    }

    private static void replayIsSilent() {
        List<String> lines = new ArrayList<>();
        java.util.function.Consumer<String> log =
                line -> {
                    if (!RunningTask.current().isReplaying()) {
                        lines.add(line);
                    }
                };
        WorkFunction order =
                task -> {
                    log.accept("begun");
                    task.approve("Pay?");
                    log.accept("approved");
                    task.step("pay", () -> log.accept("paying"));
                    task.sleep("delivery", DAY);
                    log.accept("delivered");
                    return null;
                };
        checkEqual(3, new Simulation(order).answer("Pay?", true).run("go").runs());
        checkEqual(List.of("begun", "approved", "paying", "delivered"), lines);
    }

    private static void caughtErrorIsNotTriedAgain() {
        AtomicInteger charges = new AtomicInteger();
        WorkFunction pay =
                task -> {
                    try {
                        task.step(
                                "card",
                                new StepOptions().attempts(1),
                                () -> {
                                    throw new AssertionError("charge " + charges.incrementAndGet());
                                });
                        return "paid";
                    } catch (AssertionError error) {
                        task.sleep("forces a replay", DAY);
                        return error.getMessage();
                    }
                };
        checkEqual("charge 1", new Simulation(pay).run("go").result(String.class));
    }

    /** Each Error ends an attempt of the task, and the step fails after its last one. */
    static void errorsCountAcrossAttempts(Client client) {
        AtomicInteger charges = new AtomicInteger();
        String box =
                client.mailboxCreate("", new MailboxOptions().retryDelay(Duration.ZERO)).address();
        client.work(
                box,
                task ->
                        task.step(
                                "card",
                                String.class,
                                new StepOptions().attempts(2),
                                () -> {
                                    throw new StackOverflowError(
                                            "charge " + charges.incrementAndGet());
                                }));
        try {
            checkEqual("a failure", client.submit(box, "go").result(String.class));
        } catch (Mq9Exception.TaskFailed failure) {
            checkEqual(
                    "the step card has failed in try 2: java.lang.StackOverflowError: charge 2",
                    failure.text());
        }
    }

    /** A replay must not get the agent that has appeared meanwhile. */
    private static void fallbackWithoutAnAgent() {
        String translator = Mq9.capability("translate a letter");
        Simulation simulation =
                new Simulation(task -> {
                    try {
                        return task.call(
                                translator, "hallo", String.class, new SendOptions().name("first"));
                    } catch (Mq9Exception.NotFound none) {
                        return task.call(
                                Mq9.capability("ask a person"),
                                "hallo",
                                String.class,
                                new SendOptions().name("second"));
                    }
                });
        simulation
                .subtask(translator, Simulation.NO_AGENT, "too late")
                .subtask("ask a person", "hello");
        checkEqual("hello", simulation.runWithCrashes("go").result(String.class));
    }

    private static void stepsInThreads() {
        AtomicInteger modelCalls = new AtomicInteger();
        Simulation simulation =
                new Simulation(task -> {
                    List<CompletableFuture<Draft>> drafts = new ArrayList<>();
                    for (String topic : List.of("a", "b", "c")) {
                        drafts.add(
                                CompletableFuture.supplyAsync(
                                        () -> write(topic, modelCalls), task.executor()));
                    }
                    return String.join("", drafts.stream().map(each -> each.join().text).toList());
                });
        checkEqual("abc", simulation.runWithCrashes("go").result(String.class));
        checkEqual(3, modelCalls.get());
    }

    private static Draft write(String topic, AtomicInteger modelCalls) {
        StepOptions options = new StepOptions().input(topic);
        return RunningTask.current()
                .step(
                        "write",
                        Draft.class,
                        options,
                        () -> new Draft(topic, modelCalls.incrementAndGet()));
    }

    /** The signal has another type, and nobody answers. */
    private static void deadlines() {
        Simulation simulation =
                new Simulation(task -> {
                    int paid = task.waitFor("paid", Integer.class, DAY, 0);
                    return paid
                            + task.ask(
                                    "Remind?",
                                    String.class,
                                    new AskOptions().timeout(DAY).defaultAnswer(" late"));
                });
        checkEqual(
                "0 late",
                simulation.signal("paid", Map.of("euros", 2)).run("go").result(String.class));
    }

    private static void cleanup() {
        List<String> effects = new ArrayList<>();
        IOException failure = new IOException("no flight");
        Simulation simulation =
                new Simulation(task -> {
                    task.onAbort("cancel hotel", () -> effects.add("canceled"));
                    task.step("hotel", () -> effects.add("booked"));
                    task.step(
                            "flight",
                            () -> {
                                throw failure;
                            });
                    return null;
                });
        Simulation.Outcome outcome = simulation.runWithCrashes("go");
        checkEqual(List.of("booked", "canceled"), effects);
        try {
            check(false, outcome.result(Object.class));
        } catch (Mq9Exception.TaskFailed end) {
            checkEqual(failure, end.getCause());
        }
    }

    private static void caughtEnd() {
        AtomicInteger payments = new AtomicInteger();
        Simulation simulation =
                new Simulation(task -> {
                    boolean isApproved = true;
                    try {
                        isApproved = task.ask("Pay?", Boolean.class);
                    } catch (Error swallowed) {
                        // Some frameworks catch everything.
                    }
                    return isApproved
                            ? task.step("pay", Integer.class, payments::incrementAndGet)
                            : 0;
                });
        checkEqual(0, simulation.answer("Pay?", false).run("go").result(Integer.class));
        checkEqual(0, payments.get());
    }

    private static void missingScript() {
        String text = "";
        try {
            new Simulation(task -> task.ask("Pay?", Boolean.class)).run("go");
        } catch (AssertionError missing) {
            text = missing.getMessage();
        }
        checkEqual("the script has no answer to Pay?", text);
    }
}
