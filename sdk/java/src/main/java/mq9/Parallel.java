package mq9;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.Supplier;

/** Runs something for several items at the same time. */
final class Parallel {
    private Parallel() {}

    /**
     * Runs code in another thread, and interrupts it after the limit, or when the caller is
     * interrupted. The caller does not wait for it then, because an interrupt does not end every
     * call, for example a read from a socket.
     */
    static <T> T callWithin(Executor executor, Duration limit, Supplier<T> code)
            throws TimeoutException {
        FutureTask<T> call = new FutureTask<>(code::get);
        executor.execute(call);
        try {
            return call.get(limit.toMillis(), TimeUnit.MILLISECONDS);
        } catch (ExecutionException failure) {
            throw Failures.<RuntimeException>rethrow(failure.getCause());
        } catch (InterruptedException interrupt) {
            throw Event.interrupted();
        } finally {
            call.cancel(true);
        }
    }

    /** Runs code in another thread, which is interrupted if the future ends before the code. */
    static <T> CompletableFuture<T> start(Executor executor, Supplier<T> code) {
        CompletableFuture<T> result = new CompletableFuture<>();

        FutureTask<T> call =
                new FutureTask<>(code::get) {
                    @Override
                    protected void set(T value) {
                        super.set(value);
                        result.complete(value);
                    }

                    @Override
                    protected void setException(Throwable failure) {
                        super.setException(failure);
                        result.completeExceptionally(failure);
                    }
                };
        result.whenComplete((value, failure) -> call.cancel(true)); // no effect after its end
        executor.execute(call);
        return result;
    }

    /** Returns when all calls have returned. Throws if one of them has failed. */
    static <T> void each(Executor executor, Collection<T> items, Consumer<T> function) {
        if (items.size() == 1) {
            function.accept(items.iterator().next());
            return;
        }
        CompletableFuture.allOf(
                        items.stream()
                                .map(item ->
                                        CompletableFuture.runAsync(
                                                () -> function.accept(item), executor))
                                .toArray(CompletableFuture[]::new))
                .join();
    }

    /**
     * The results in the order of the items. When all calls have ended, throws the error of the
     * first one that has failed. An interrupt of the caller ends the calls.
     */
    static <T, R> List<R> map(Executor executor, List<T> items, Function<T, R> function) {
        List<FutureTask<R>> calls =
                items.stream().map(item -> new FutureTask<>(() -> function.apply(item))).toList();
        calls.forEach(executor::execute);
        List<R> results = new ArrayList<>();
        Throwable first = null;
        for (FutureTask<R> call : calls) {
            try {
                results.add(call.get());
            } catch (ExecutionException failure) {
                first = first == null ? failure.getCause() : first;
            } catch (InterruptedException interrupt) {
                calls.forEach(each -> each.cancel(true));
                throw Event.interrupted();
            }
        }
        if (first != null) {
            throw first instanceof RuntimeException failure
                    ? failure
                    : new CompletionException(first);
        }
        return results;
    }
}
