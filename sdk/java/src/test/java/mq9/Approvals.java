package mq9;

import static mq9.Habits.check;
import static mq9.Habits.checkEqual;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import mq9.Simulation.AnswerBy;

/** Who has answered, and which answers are refused. {@link Habits} runs these tests. */
final class Approvals {
    private enum Room {
        SINGLE,
        DOUBLE
    }

    private record Guest(String name, int nights, boolean hasPet) {
        Guest {
            if (nights < 0) {
                throw new IllegalArgumentException("nights must not be negative");
            }
        }
    }

    private static final class Stay {
        String name;
        int nights = 1;
        boolean hasBreakfast = true;
        double price;
    }

    private static final Duration DAY = Duration.ofDays(1);

    private Approvals() {}

    static void run() {
        recordIsTheSameInEachRun(true);
        recordIsTheSameInEachRun(false);
        onlyApproversAnswer();
        typosReopenTheQuestion();
        initializerMakesFieldOptional();
        defaultIsNeverRefused();
        acceptedAnswerKeepsItsValue();
    }

    private static void recordIsTheSameInEachRun(boolean isDurable) {
        List<Answered> seen = new ArrayList<>();
        WorkFunction pay =
                task -> {
                    checkEqual(null, task.lastAnswer());
                    task.approve(
                            "Pay?",
                            new ApproveOptions()
                                    .name(isDurable ? "pay" : null)
                                    .approvers("group:finance"));
                    seen.add(task.lastAnswer());
                    task.approve("Tell?", new ApproveOptions().timeout(DAY));
                    check(task.lastAnswer().isDefault(), task.lastAnswer());
                    checkEqual(isDurable ? seen.get(0) : null, task.lastAnswer("pay"));
                    task.save("paid");
                    return task.lastAnswer() == null;
                };
        Simulation simulation =
                new Simulation(pay)
                        .answer("Pay?", new AnswerBy("ana", true, List.of("finance"), "Bob"));
        checkEqual(true, simulation.run("").result(Boolean.class));
        Answered first = seen.get(0);
        checkEqual(new Answered("ana", first.time(), "Bob", false), first);
        checkEqual(List.of(first, first), seen);
    }

    private static void onlyApproversAnswer() {
        WorkFunction pay = task -> task.approve("Pay?", new ApproveOptions().approvers("ana"));
        String problem = problemOf(new Simulation(pay).answer("Pay?", new AnswerBy("eve", true)));
        check(problem.contains("eve is no approver"), problem);
        WorkFunction nobody = task -> task.approve("Pay?", new ApproveOptions().approvers());
        checkEqual("failed", new Simulation(nobody).run("").state());
    }

    private static void typosReopenTheQuestion() {
        Guest ana = new Guest("Ana", 3, false);
        checkRefusal(Room.class, "Dubble", "Dubble", "DOUBLE", Room.DOUBLE);
        checkRefusal(int.class, "19,90", "19,90", "19", 19);
        checkRefusal(Boolean.class, "perhaps", "perhaps", "yes", true);
        checkRefusal(
                Guest.class,
                Map.of("name", "Ana", "night", 3),
                "nights",
                "{\"name\": \"Ana\", \"nights\": 3}",
                ana);
        checkRefusal(Guest.class, Map.of("nights", -1), "negative", ana, ana);
        checkRefusal(
                Guest[].class,
                List.of(ana, Map.of("hasPet", "yes")),
                "$[1].hasPet",
                List.of(),
                null);
    }

    private static void initializerMakesFieldOptional() {
        WorkFunction book = task -> task.ask("Which?", Stay.class).nights;
        Map<String, Object> priced = Map.of("name", "Ana", "price", 80, "user", "bob");
        checkEqual(1, new Simulation(book).answer("Which?", priced).run("").result(Integer.class));
        checkRefusal(Stay.class, Map.of("name", "Ana", "user", "bob"), "price", priced, null);
        checkRefusal(Stay.class, Map.of("price", 80, "night", 3), "nights", priced, null);
    }

    /** The right answer has the expected value, unless that is null. */
    private static void checkRefusal(
            Class<?> type, Object wrong, String reason, Object right, Object expected) {
        WorkFunction book =
                task -> {
                    Object answer = task.ask("Which?", type);
                    task.sleep("forces a replay", DAY);
                    return expected == null || expected.equals(answer);
                };
        String problem = problemOf(new Simulation(book).answer("Which?", wrong));
        check(problem.contains("refused") && problem.contains(reason), problem);
        checkEqual(
                true,
                new Simulation(book)
                        .answer("Which?", wrong, right)
                        .runWithCrashes("")
                        .result(Boolean.class));
    }

    private static void defaultIsNeverRefused() {
        AskOptions typo = new AskOptions().timeout(DAY).defaultAnswer(Map.of("night", 3));
        checkEqual(
                0,
                new Simulation(task -> task.ask("Who?", Guest.class, typo).nights)
                        .run("")
                        .result(Integer.class));
        AskOptions wrong = new AskOptions().timeout(DAY).defaultAnswer(7);
        checkEqual(
                "failed",
                new Simulation(task -> task.ask("Who?", Guest.class, wrong)).run("").state());
    }

    /** Release 0.10 has accepted such an answer. */
    private static void acceptedAnswerKeepsItsValue() {
        Fields row =
                new Fields(Map.of("fits", true, "result", Map.of("night", 3, "hasPet", "yes")));
        checkEqual(
                new Guest(null, 0, false),
                new Answers(Guest.class, new AskOptions(), false).converted(row));
    }

    private static String problemOf(Simulation simulation) {
        try {
            return "the task is " + simulation.run("").state();
        } catch (AssertionError misfit) {
            return misfit.getMessage();
        }
    }
}
