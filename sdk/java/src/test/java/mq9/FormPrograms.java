package mq9;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;

/** The programs of sdk/conformance/python_forms.py. */
record FormPrograms(Runs runs, AtomicInteger offerRuns) implements WorkFunction {
    private static final Duration DAY = Duration.ofDays(1);
    private static final MapOptions<String> TWO_AT_A_TIME = new MapOptions<String>().limit(2);

    private record Payload(String program, List<String> items) {}

    FormPrograms(Runs runs) {
        this(runs, new AtomicInteger());
    }

    @Override
    public Object run(RunningTask task) throws Exception {
        Payload payload = task.input(Payload.class);
        List<String> items = payload.items;
        ApproveOptions forADay = new ApproveOptions().name("approval").timeout(DAY);
        Object result =
                switch (payload.program) {
                    case "orders" -> orders(task, items);
                    case "payments" ->
                            task.map(
                                    "payments",
                                    items,
                                    item -> step(task, "pay", item),
                                    TWO_AT_A_TIME);
                    case "first_key" -> firstKey(task, items);
                    case "deferral" -> deferral(task);
                    case "checkout" -> checkout(task, items);
                    case "deadline" -> deadline(task, items);
                    case "approvals" ->
                            items.stream().map(item -> task.approve(item, forADay)).toList();
                    case "offer" -> offer(task, items);
                    case "values" -> values(task);
                    default -> throw new IllegalArgumentException(payload.program);
                };
        task.waitFor("end", Object.class); // so that a replay has to arrive at the same result
        return result;
    }

    private Object step(RunningTask task, String name, String label) throws Exception {
        return task.step(name, Object.class, () -> runs.tryOnWorker(label));
    }

    private Object orders(RunningTask task, List<String> items) throws Exception {
        ItemFunction<String, Object, Exception> order =
                item -> {
                    Object receipt = step(task, "pay", item);
                    task.waitFor(item, Object.class);
                    return receipt;
                };
        List<Object> completed = new ArrayList<>();
        try (var results = task.asCompleted("orders", items, order, TWO_AT_A_TIME)) {
            for (var done : results) {
                completed.add(Arrays.asList(done.item(), done.result()));
                if (done.item().equals("stop")) {
                    break;
                }
            }
        }
        return completed;
    }

    private Object firstKey(RunningTask task, List<String> items) throws Exception {
        MapOptions<String> options = new MapOptions<String>().limit(1);
        if (task.message().attempt() > 1) {
            options = options.key(String::toUpperCase);
        }
        return task.map("payments", items, item -> step(task, "pay", item), options);
    }

    private Object deferral(RunningTask task) throws Exception {
        try {
            return task.timeout(
                    "day",
                    DAY,
                    () -> {
                        step(task, "poll", "poll");
                        throw new RetryLater(DAY.multipliedBy(7), "pending");
                    });
        } catch (TimeoutExpiredException expired) {
            return "expired";
        }
    }

    private Object checkout(RunningTask task, List<String> items) throws Exception {
        for (String item : items) {
            try {
                step(task, item, item);
            } catch (Exception failure) {
                step(task, "fallback", "fallback");
                if (item.equals(items.getLast())) {
                    throw new RetryLater(Duration.ZERO, "later", failure);
                }
            }
        }
        return null;
    }

    private static Object deadline(RunningTask task, List<String> items) {
        List<String> arrived = new ArrayList<>();
        try {
            task.timeout(
                    "day",
                    DAY,
                    () -> {
                        for (String item : items) {
                            task.waitFor(item, Object.class);
                            arrived.add(item);
                        }
                        return null;
                    });
        } catch (TimeoutExpiredException expired) {
            arrived.add("expired");
        }
        return arrived;
    }

    private boolean offer(RunningTask task, List<String> items) {
        String item = items.get(offerRuns.incrementAndGet() == 1 ? 0 : 1);
        return task.approve(item, new ApproveOptions().name("approval"));
    }

    private Object values(RunningTask task) throws Exception {
        String text =
                task.now().toEpochMilli() + " " + task.uuid() + " " + task.random().nextDouble();
        step(task, "show", text);
        return text;
    }
}
