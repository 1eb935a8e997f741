package mq9;

import static mq9.Habits.check;
import static mq9.Habits.checkEqual;

import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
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
    }

    /** A replay must not get the agent that has appeared meanwhile. */
    private static void fallbackWithoutAnAgent() {
        String translator = Mq9.capability("translate a letter");
        Simulation simulation =
                new Simulation(
                        task -> {
                            try {
                                return task.call(
                                        translator,
                                        "hallo",
                                        String.class,
                                        new SendOptions().name("first"));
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
                new Simulation(
                        task -> {
                            List<CompletableFuture<Draft>> drafts = new ArrayList<>();
                            for (String topic : List.of("a", "b", "c")) {
                                drafts.add(
                                        CompletableFuture.supplyAsync(
                                                () -> write(topic, modelCalls), task.executor()));
                            }
                            return String.join(
                                    "", drafts.stream().map(each -> each.join().text).toList());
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
                new Simulation(
                        task -> {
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
                new Simulation(
                        task -> {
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
                new Simulation(
                        task -> {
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
