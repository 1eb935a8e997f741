package mq9;

import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.FutureTask;
import java.util.function.Consumer;
import java.util.function.Function;

/** Runs something for several items at the same time. */
final class Parallel {
    private Parallel() {}

    /** Returns when all calls have returned. Throws if one of them has failed. */
    static <T> void each(Executor executor, Collection<T> items, Consumer<T> function) {
        if (items.size() == 1) {
            function.accept(items.iterator().next());
            return;
        }
        CompletableFuture.allOf(
                        items.stream()
                                .map(
                                        item ->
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
