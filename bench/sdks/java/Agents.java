import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import mq9.Client;
import mq9.ConsumeOptions;
import mq9.Consumer;
import mq9.Message;
import mq9.Mq9;

/** Two agents in one process, each with a client of its own (see ../agents.py). */
class Agents {
    static final int TOGETHER = 50;

    /** Gets the number of its loop, and that of the message or the task. */
    interface Step {
        void run(int loop, int number) throws InterruptedException;
    }

    /** Starts the consumers. */
    static Step startExchange(
            Client sender, Client receiver, String name, ExecutorService threads) {
        List<BlockingQueue<String>> arrived = new ArrayList<>();
        for (int loop = 0; loop < TOGETHER; loop++) {
            BlockingQueue<String> queue = new LinkedBlockingQueue<>();
            arrived.add(queue);
            Consumer messages =
                    receiver.consume(name + "." + loop, new ConsumeOptions().groupName("agents"));
            threads.execute(
                    () -> {
                        for (Message message : messages) {
                            queue.add(message.text());
                        }
                    });
        }
        return (loop, number) -> {
            sender.send(name + "." + loop, Integer.toString(number));
            check(Integer.parseInt(arrived.get(loop).take()), number);
        };
    }

    /** Starts the worker. */
    static Step startTask(Client caller, Client worker, String name) {
        worker.work(
                name + ".0",
                task -> 2 * task.message().json(Integer.class),
                new ConsumeOptions().concurrency(TOGETHER));
        return (loop, number) ->
                check(
                        caller.submit(name + ".0", Integer.toString(number)).result(Integer.class),
                        2 * number);
    }

    static void check(int found, int expected) {
        if (found != expected) {
            throw new IllegalStateException("expected " + expected + ", found " + found);
        }
    }

    static Callable<Void> repeat(Step step, int loop, int count) {
        return () -> {
            for (int number = loop; number < count; number += TOGETHER) {
                step.run(loop, number);
            }
            return null;
        };
    }

    public static void main(String[] args) throws Exception {
        ExecutorService threads = Executors.newCachedThreadPool();
        try (Client first = Mq9.connect(args[0]);
                Client second = Mq9.connect(args[0])) {
            Step step =
                    args[1].equals("exchange")
                            ? startExchange(first, second, args[2], threads)
                            : startTask(first, second, args[2]);
            List<Callable<Void>> loops = new ArrayList<>();
            for (int loop = 0; loop < TOGETHER; loop++) {
                loops.add(repeat(step, loop, Integer.parseInt(args[3])));
            }
            BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
            while (input.readLine() != null) {
                for (Future<Void> loop : threads.invokeAll(loops)) {
                    loop.get();
                }
                System.out.println("done");
            }
        } finally {
            threads.shutdownNow();
        }
    }
}
