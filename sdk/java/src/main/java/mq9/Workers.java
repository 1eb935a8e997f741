package mq9;

import java.net.InetAddress;
import java.net.UnknownHostException;
import java.time.Duration;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * Runs the function of the program for the messages of one consumer.
 *
 * <p>Whatever a function throws, and whatever its result throws while it becomes JSON, concerns
 * only its message. The text of an exception can contain a part of the message. So for a sealed
 * one, the broker and the log get only its class and place.
 */
final class Workers {
    private static final Duration WATCH_AFTER =
            Duration.ofMillis(500); // a cancellation would not stop a shorter run
    private static final Duration STOP_WAIT =
            Duration.ofSeconds(1); // for a function after its time limit
    private static final int LEFT_THREADS_MAX = 16; // with more, a worker waits for its function

    /** The consumer whose function this thread runs. */
    private static final ThreadLocal<Consumer> CURRENT = new ThreadLocal<>();

    private static volatile String name;

    private final Consumer consumer;
    private final WorkFunction function;
    private final AtomicInteger remaining;
    private final Event finished;
    private final Semaphore leftThreads = new Semaphore(LEFT_THREADS_MAX);
    private final Map<Long, Attempt> running = new ConcurrentHashMap<>(); // by message
    private final Set<Long> reporting = ConcurrentHashMap.newKeySet(); // their runs have ended

    private record Attempt(RunningTask task, Message message, Thread thread, AtomicBoolean isOver) {
        /** Ends the attempt. True for the first caller only, which then continues as the worker. */
        boolean end() {
            return isOver.compareAndSet(false, true);
        }

        /** Whether the function has called System.exit, which never returns. */
        boolean isExiting() {
            for (StackTraceElement call : thread.getStackTrace()) {
                if (call.getClassName().equals("java.lang.Runtime")
                        && call.getMethodName().equals("exit")) {
                    return true;
                }
            }
            return false;
        }
    }

    /**
     * Stands for an exception in the log: it has its class and its stack trace, but neither its
     * text nor its cause.
     */
    private static final class WithoutText extends Exception {
        WithoutText(Throwable failure) {
            super(failure.getClass().getName(), null, false, true);
            setStackTrace(failure.getStackTrace());
        }

        @Override
        public String toString() {
            return getMessage() + " (no text, because the message is sealed)";
        }
    }

    /**
     * {@code finished} happens when the consumer has no more messages, and all workers have ended.
     */
    Workers(Consumer consumer, WorkFunction function, int concurrency, Event finished) {
        this.consumer = consumer;
        this.finished = finished;
        this.function = function;
        this.remaining = new AtomicInteger(concurrency);
    }

    /** The consumer whose function has called, or null. */
    static Consumer current() {
        return CURRENT.get();
    }

    /** Processes messages until the consumer has no more. */
    void start() {
        Executor executor = consumer.client.connection.executor;
        for (int count = remaining.get(); count > 0; count--) {
            executor.execute(this::work);
        }
        executor.execute(() -> {
            while (!finished.await(WATCH_AFTER)) {
                running.values().forEach(run -> run.task.watch());
                if (consumer.isStopping()) {
                    giveUpExiting();
                }
            }
        });
    }

    /** The host and the process. */
    static String name() {
        if (name == null) {
            String host;
            try {
                host = InetAddress.getLocalHost().getHostName();
            } catch (UnknownHostException withoutAddress) {
                host = Environment.variable("HOSTNAME", "localhost");
            }
            name = host + ":" + ProcessHandle.current().pid();
        }
        return name;
    }

    /** Starts a worker that replaces a running one. That ends with its run. */
    void add() {
        remaining.incrementAndGet();
        consumer.client.connection.executor.execute(this::work);
    }

    /** Ends the worker of this run if it has a replacement. */
    private boolean retire(RunningTask task) {
        boolean isReplaced = task.leavePlace();
        if (isReplaced) {
            consumer.countWorkers(-1);
            onWorkerEnded();
        }
        return isReplaced;
    }

    private void onWorkerEnded() {
        if (remaining.decrementAndGet() == 0) {
            finished.set();
        }
    }

    /** One worker. */
    private void work() {
        CURRENT.set(consumer);
        boolean isOwner = true;
        try {
            while (isOwner) {
                Message message = consumer.next();
                if (message == null) {
                    return;
                }
                isOwner = process(message);
            }
        } catch (Mq9Exception ended) {
            return; // join throws it
        } finally {
            CURRENT.remove();
            if (isOwner) {
                onWorkerEnded();
            }
        }
    }

    /** Interrupts all running functions. */
    void stop() {
        running.values()
                .forEach(run -> run.task.link.stop(Mq9Exception.unavailable("the worker stops")));
    }

    /** Whether the broker is being told that the run for this message has ended or waits. */
    boolean isReporting(long msgId) {
        Attempt run = running.get(msgId);
        return run == null ? reporting.contains(msgId) : run.task.link.isHandingOver;
    }

    /** The program must not work on this message any more. */
    void stopFunction(long msgId, Mq9Exception reason) {
        Attempt run = running.get(msgId);
        if (run != null) {
            run.task.link.stop(reason);
        }
    }

    /**
     * A function that calls System.exit waits for the shutdown hooks, and a hook that drains would
     * wait for the function. So its message returns to the group. This counts as an attempt,
     * because the message would otherwise end all workers.
     */
    private void giveUpExiting() {
        for (Attempt run : running.values()) {
            if (run.isExiting() && running.remove(run.message.msgId(), run) && run.end()) {
                retry(run.message, "the function has called System.exit", null);
                onWorkerEnded();
            }
        }
    }

    /** Returns false if another thread has become the worker meanwhile. */
    private boolean process(Message message) {
        AtomicBoolean isOver = new AtomicBoolean();
        Thread thread = Thread.currentThread();
        RunningTask task =
                new RunningTask(
                        consumer.workplace(message),
                        message,
                        function,
                        own -> beginLimit(new Attempt(own, message, thread, isOver)));
        Attempt run = new Attempt(task, message, thread, isOver);
        running.put(message.msgId(), run);
        task.run();
        reporting.add(message.msgId());
        running.remove(message.msgId(), run);
        try {
            boolean isOwner = run.end();
            if (isOwner) {
                finish(task, message);
                if (task.link.isDeliveryPaused) {
                    consumer.onDeliveryPaused();
                }
            }
            return isOwner && !retire(task);
        } finally {
            reporting.remove(message.msgId());
            if (task.result() instanceof ResultFile file) {
                file.close();
            }
        }
    }

    /** Ends the attempt after the end of its function. */
    private void finish(RunningTask task, Message message) {
        boolean isDropped = task.link.isStopped();
        if (!isDropped) {
            try {
                task.flushOutput();
                report(task, message);
            } catch (Throwable failure) {
                consumer.log(
                        "message " + message.msgId() + " is delivered again when its lease expires",
                        shown(failure, message));
                isDropped = true;
            }
        }
        task.closeOutput();
        if (isDropped || task.link.isStopped()) {
            consumer.onReported(message, true);
        }
    }

    /** Watches the time limit of the attempt, if it has one. */
    private void beginLimit(Attempt run) {
        Duration limit = TimeLimits.of(run.message);
        Lease lease = limit == null ? null : consumer.leaseOf(run.message);
        if (lease != null) {
            long endNs = lease.arrivedNs + limit.toNanos();
            run.task.limitUntil(endNs);
            consumer.client.connection.executor.execute(() -> {
                if (!run.task.link.ended.await(Duration.ofNanos(endNs - System.nanoTime()))) {
                    onLimit(run, limit);
                }
            });
        }
    }

    /**
     * Stops the function. An interrupt does not end every call, for example a read from a socket:
     * then another thread works.
     */
    private void onLimit(Attempt run, Duration limit) {
        consumer.stopRenewals(run.message);
        run.task.link.stop(TimeLimits.tooLong(limit));
        if (run.task.link.ended.await(STOP_WAIT) || !leftThreads.tryAcquire()) {
            return;
        }
        try {
            if (run.end()) {
                consumer.log(
                        "a function still runs after its time limit, so the worker uses another thread",
                        null);
                running.remove(run.message.msgId(), run);
                consumer.onReported(run.message, true);
                if (!retire(run.task)) {
                    consumer.client.connection.executor.execute(this::work);
                }
                run.task.link.ended.await();
            }
        } finally {
            leftThreads.release();
        }
    }

    /** Tells the broker how the function has ended. */
    private void report(RunningTask task, Message message) {
        if (task.release() != null) {
            consumer.nack(message, task.release().release().reason(task.release().getMessage()));
            return;
        }
        if (task.isSuspended()) {
            consumer.onReported(message, false);
            return;
        }
        Throwable failure = task.failure();
        boolean isReported = false;
        try {
            // Without autoAck, or after an ack() in the function, the function has acknowledged its
            // message itself.
            boolean isOpen = consumer.isAutoAck && consumer.leaseOf(message) != null;
            isReported = failure == null && isOpen && task.complete();
        } catch (Mq9Exception.DeliveryLost
                | Mq9Exception.TaskEnded
                | Mq9Exception.UnavailableError lost) {
            throw lost;
        } catch (Exception | StackOverflowError invalidResult) {
            failure = invalidResult;
        }
        if (failure != null) {
            onFailed(task, message, failure);
        } else if (isReported) {
            consumer.onReported(message, false);
        } else {
            consumer.onHandled(message);
        }
    }

    private void onFailed(RunningTask task, Message message, Throwable failure) {
        Throwable reason = Failures.unwrapped(failure);
        if (reason instanceof Mq9Exception.InvalidPayload invalid
                && invalid.message == task.message()) {
            reason = new Mq9Exception.TaskFailed("invalid input: " + invalid.text());
        }
        boolean isForbidden =
                reason instanceof Mq9Exception error
                        && error.code().equals(Mq9Exception.POLICY_VIOLATION);
        if (isForbidden
                || task.link.isFinal(
                        reason)) { // another run would repeat the work, and get it again
            reason = new Mq9Exception.TaskFailed(reason.getMessage());
        }
        String missingKey = task.link.keyReason(reason);
        if (missingKey != null && task.link.hasTask()) {
            consumer.nack(
                    message,
                    MissingKeys.deferral(message, missingKey).release().reason(missingKey));
            return;
        }
        if (reason instanceof Mq9Exception.NotSealed refusal && !task.isLoaded()) {
            consumer.refuse(message, refusal.reason);
            return;
        }
        if (reason instanceof RetryLater deferral) {
            RetryLater later = task.link.withinTimeouts(deferral);
            String text = message.isSealed() ? "RetryLater" : later.getMessage();
            consumer.log(
                    "message " + message.msgId() + " waits for " + later.pause + ": " + text, null);
            AckOptions release = later.release().set("raised", deferral.quotesCause());
            consumer.nack(message, text == null ? release : release.reason(text));
            return;
        }
        consumer.logFailure(
                "the function has failed for message " + message.msgId(), shown(reason, message));
        String traceback =
                message.isSealed() || task.id().isEmpty() ? null : Wire.traceback(failure);
        if (reason instanceof Mq9Exception.TaskFailed failed) {
            new TaskEnd(task.link).fail(failed, traceback);
            consumer.onReported(message, false);
        } else {
            retry(message, Wire.describe(shown(reason, message)), traceback);
        }
    }

    /** What the log and the broker may get of a failure. */
    private static Throwable shown(Throwable failure, Message message) {
        return message.isSealed() ? new WithoutText(failure) : failure;
    }

    private void retry(Message message, String reason, String traceback) {
        try {
            consumer.nack(message, new AckOptions().reason(reason).set("traceback", traceback));
        } catch (Mq9Exception failure) {
            consumer.log(
                    "message " + message.msgId() + " is delivered again when its lease expires",
                    failure);
        }
    }
}
