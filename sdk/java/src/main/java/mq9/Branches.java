package mq9;

import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Predicate;
import java.util.stream.Stream;
import mq9.Waits.Activity;

/**
 * The threads of a function, and what they do between its calls. They have no event loop that could
 * settle, so their states say whether they still react to an outcome, work, or wait.
 */
final class Branches {
    private static final long REACTION_NS =
            200_000_000; // a thread that runs for longer does something else, such as IO
    private static final long WAKE_NS = 1_000_000; // a thread that was woken still looks parked
    private static final Set<String> OWN_LOCKS =
            Set.of(Dispatcher.class.getName(), Waits.class.getName(), Monitor.class.getName());

    /** Whether a thread is in {@link Monitor#await}. */
    enum Join {
        NONE,
        WAITING,
        WOKEN
    }

    /**
     * One thread. A foreign one does not come from {@link RunningTask#executor}, and can have
     * several jobs in turn.
     */
    static final class Branch {
        final long startedNs = System.nanoTime();
        final boolean isForeign;
        Branch parent; // that has started it, or null
        ScopePath scope = ScopePath.NONE;

        /**
         * Whether the branch, or one below it, has canceled one of its threads or reads them in the
         * order of completion.
         */
        volatile boolean hasRace;

        boolean ownsScope; // it has entered the scope itself
        boolean hasReceived; // an outcome, and has not only inherited `last`

        /**
         * Whether one of the branch's threads has received an outcome, so its next call can name a
         * winner.
         */
        volatile boolean hasReceivingChild;

        Call last; // whose outcome it has received last, or null
        long sinceNs = startedNs; // then
        String firstName; // of its calls, or null
        volatile boolean isInCall;
        volatile Join join = Join.NONE;
        volatile Block block; // the innermost one around its code, or null
        private boolean isOfForm; // a form has started it
        private volatile long runningSinceNs; // 0 if it was not running at the last look

        Branch(boolean isForeign) {
            this.isForeign = isForeign;
        }

        /** The same as {@link #inScope}, for the code of a block. */
        <T> T inBlock(Block inner, String name, StepFunction<T, ?> code) {
            block = inner;
            try {
                return inScope(name, code);
            } finally {
                block = inner.outer;
            }
        }

        /** The winner can reach each branch above this one, as a result or as an exception. */
        void onRace() {
            for (Branch each = this; each != null; each = each.parent) {
                each.hasRace = true;
            }
        }

        private boolean descendsFrom(Branch ancestor) {
            for (Branch each = parent; each != null; each = each.parent) {
                if (each == ancestor) {
                    return true;
                }
            }
            return false;
        }

        void onJoined() {
            runningSinceNs = 0;
            join = Join.NONE;
        }

        private boolean isOutsideCalls() {
            return !isInCall && join != Join.WAITING;
        }

        /** Throws the exceptions of the code unchanged. */
        <T> T inScope(String name, StepFunction<T, ?> code) {
            ScopePath outer = scope;
            last = isForeign && outer.isEmpty() ? null : last;
            boolean ownedOuter = ownsScope;
            ownsScope = true;
            scope = outer.child(name);
            try {
                return Failures.call(code);
            } finally {
                ownsScope = ownedOuter;
                scope = outer;
            }
        }

        void onReturn(Call received) {
            hasReceived |= received != last;
            for (Branch each = parent; hasReceived && each != null; each = each.parent) {
                each.hasReceivingChild = true;
            }
            last = received;
            sinceNs = System.nanoTime();
            runningSinceNs = 0;
            isInCall = false;
        }
    }

    private final FunctionCall function;
    private final Branch main = new Branch(false);
    private final Map<Thread, Branch> others = new ConcurrentHashMap<>();
    private final AtomicInteger starting = new AtomicInteger();
    private volatile boolean hasForked;
    private volatile long activeNs =
            System.nanoTime() - WAKE_NS; // when a thread may have woken another one

    Branches(FunctionCall function) {
        this.function = function;
        main.sinceNs = function.createdNs;
    }

    Branch current() {
        Thread thread = Thread.currentThread();
        return function.runsIn(thread)
                ? main
                : others.computeIfAbsent(thread, unknown -> newForeign());
    }

    private Branch newForeign() {
        Branch branch = new Branch(true);
        branch.sinceNs = main.sinceNs;
        branch.parent = main;
        hasForked = true;
        return branch;
    }

    /** Whether the function has ever had another thread. */
    boolean hasForked() {
        return hasForked;
    }

    boolean isMain(Branch branch) {
        return branch == main;
    }

    /** Whether the function has no known thread beside its own. */
    boolean isAlone() {
        return starting.get() == 0 && others.isEmpty();
    }

    /** Work for a new thread, which continues the branch of the caller. */
    Runnable fork(ScopePath scope, Runnable work) {
        Thread thread = Thread.currentThread();
        Branch parent = function.runsIn(thread) ? main : others.get(thread);
        Branch branch = new Branch(false);
        branch.scope = parent == null || parent.scope.isEmpty() ? scope : parent.scope;
        branch.last = parent == null || parent.isForeign ? null : parent.last;
        branch.block = parent == null ? null : parent.block;
        branch.parent = parent;
        return counted(branch, work);
    }

    /** Work for a new thread of a form. */
    Runnable forkForForm(Block block, ScopePath scope, Runnable work) {
        Branch branch = new Branch(false);
        branch.scope = scope;
        branch.block = block;
        branch.isOfForm = true;
        branch.ownsScope = true;
        return counted(branch, work);
    }

    private Runnable counted(Branch branch, Runnable work) {
        hasForked = true;
        starting.incrementAndGet();
        return () -> {
            others.put(Thread.currentThread(), branch);
            starting.decrementAndGet();
            try {
                work.run();
            } finally {
                activeNs = System.nanoTime();
                others.remove(Thread.currentThread());
            }
        };
    }

    private Map<Thread, Branch> outsideCalls() {
        others.keySet().removeIf(thread -> !thread.isAlive());
        Map<Thread, Branch> outside = new HashMap<>();
        others.forEach((thread, branch) -> {
            if (branch.isOutsideCalls()) {
                outside.put(thread, branch);
            }
        });
        if (main.isOutsideCalls()) {
            outside.put(function.thread(), main);
        }
        return outside;
    }

    /** Whether the next outcome could overtake the reaction to the previous one. */
    boolean isReacting() {
        if (starting.get() > 0) {
            return true;
        }
        long nowNs = System.nanoTime();
        Map<Thread, Branch> outside = outsideCalls();
        outside.forEach((thread, branch) -> {
            Thread.State state = thread.getState();
            boolean isRunning =
                    branch.join == Join.WOKEN
                            || state == Thread.State.RUNNABLE
                            || state == Thread.State.BLOCKED;
            if (!isRunning || branch.runningSinceNs == 0) {
                branch.runningSinceNs = isRunning ? nowNs : 0;
            }
            long startNs = branch.isForeign ? branch.sinceNs : branch.runningSinceNs;
            if (isRunning && nowNs - startNs < REACTION_NS) {
                activeNs = nowNs;
            }
        });
        return !outside.isEmpty() && nowNs - activeNs < WAKE_NS;
    }

    Activity activity() {
        boolean isStarting = starting.get() > 0;
        Map<Thread, Branch> outside = outsideCalls();
        // A thread in a form can wait only for IO or a lock, unless the program has own threads.
        boolean hasOnlyForms = others.values().stream().allMatch(branch -> branch.isOfForm);
        for (Map.Entry<Thread, Branch> each : outside.entrySet()) {
            Branch branch = each.getValue();
            boolean isFormAtWork =
                    branch.join == Join.WOKEN
                            || (hasOnlyForms && branch.block != null && !isQueued(each.getKey()));
            if (isFormAtWork || (!branch.isForeign && isBusy(each.getKey()))) {
                return Activity.BUSY;
            }
        }
        if (isStarting) {
            return Activity.BUSY;
        }
        return outside.isEmpty() ? Activity.BLOCKED : Activity.UNKNOWN;
    }

    /** Whether the function waits in {@code Future.get} with a time limit. Only for a warning. */
    boolean hasNativeTimeout() {
        Thread thread = function.thread();
        return !main.isInCall
                && thread.getState() == Thread.State.TIMED_WAITING
                && LockSupport.getBlocker(thread) instanceof Future;
    }

    /**
     * Whether the thread computes, reads a socket, sleeps, or waits in the HTTP client of the JDK.
     */
    static boolean isBusy(Thread thread) {
        Thread.State state = thread.getState();
        boolean isSleeping =
                state == Thread.State.TIMED_WAITING && LockSupport.getBlocker(thread) == null;
        return state == Thread.State.RUNNABLE
                || isSleeping
                || waitsForClient(thread)
                || Stream.of(thread.getStackTrace())
                        .anyMatch(frame -> "java.net.http".equals(frame.getModuleName()));
    }

    /**
     * Whether the thread waits for a lock of the client itself, on its way to a call. Whoever looks
     * for a stall holds such a lock, and must not take this thread for one that is stuck.
     */
    private static boolean waitsForClient(Thread thread) {
        if (!isQueued(thread)) {
            return false;
        }
        return Stream.of(thread.getStackTrace())
                .filter(frame -> !"java.base".equals(frame.getModuleName()))
                .limit(1)
                .anyMatch(frame -> OWN_LOCKS.contains(frame.getClassName()));
    }

    /**
     * See {@link Replay#stall}. A pool has a queue that nobody can see. A thread that waits outside
     * calls, and not for threads of its own, may wait for a permit of any kind.
     */
    boolean mayBeQueued() {
        Predicate<Branch> waitsUnseen =
                branch -> branch.isOutsideCalls() && !hasRunningChild(branch);
        return hasQueued()
                || others.values().stream()
                        .anyMatch(branch -> branch.isForeign || waitsUnseen.test(branch));
    }

    private boolean hasRunningChild(Branch parent) {
        return running().anyMatch(each -> each.parent == parent);
    }

    /** Whether a thread still runs that this branch has started, also through other threads. */
    boolean hasRunningDescendant(Branch ancestor) {
        return running().anyMatch(each -> each.descendsFrom(ancestor));
    }

    /** The thread of a pool never ends, so it counts only while it is in a call. */
    private Stream<Branch> running() {
        return others.values().stream().filter(each -> !each.isForeign || each.isInCall);
    }

    boolean hasQueued() {
        return outsideCalls().keySet().stream().anyMatch(Branches::isQueued);
    }

    private static boolean isQueued(Thread thread) {
        Object blocker = LockSupport.getBlocker(thread);
        Class<?> owner = blocker == null ? null : blocker.getClass().getNestHost();
        return owner == Semaphore.class
                || owner == ReentrantLock.class
                || thread.getState() == Thread.State.BLOCKED;
    }
}
