// The peer of test_value_pairs.py in Java.
import com.google.gson.*;
import com.google.gson.annotations.JsonAdapter;
import java.lang.reflect.Type;
import java.time.ZonedDateTime;
import java.util.List;
import java.util.Set;
import mq9.*;

class Peer {
    record Order(long account, double ratio, boolean paid, ZonedDateTime due, List<String> items) {}

    record Cart(Set<String> tags, Payment payment, boolean dryRun) {}

    @JsonAdapter(PaymentReader.class)
    interface Payment {}

    record Card(String kind, String digits) implements Payment {}

    record Wallet(String kind, String owner) implements Payment {}

    static class PaymentReader implements JsonDeserializer<Payment> {
        @Override
        public Payment deserialize(JsonElement json, Type type, JsonDeserializationContext context) {
            boolean isCard = json.getAsJsonObject().get("kind").getAsString().equals("card");
            return context.deserialize(json, isCard ? Card.class : Wallet.class);
        }
    }

    record Seen(Object input, Object step, Object signal, Object answer) {}

    record Outcome(String task, Object result) {}

    static <T> T inputOf(RunningTask task, Class<T> type) {
        return type == Object.class ? type.cast(task.message().value()) : task.message().json(type);
    }

    static <T> T echo(RunningTask task, Class<T> type) {
        T input = inputOf(task, type);
        T step = task.step("step", type, () -> input);
        T signal = task.waitFor("signal", type);
        T answer = task.ask("answer", type);
        task.progress(new Seen(input, step, signal, answer));
        return answer;
    }

    static Outcome call(Client client, RunningTask job, Class<?> type) {
        Object value = inputOf(job, type);
        Task task = client.submit(job.message().tags().get(0), value);
        task.signal("signal", value);
        for (TaskEvent event : task.events()) {
            if (event.state().equals("input-required")) {
                task.answer(value);
            }
        }
        return new Outcome(task.id(), task.result(type));
    }

    static Consumer serve(Client client, String name, Class<?> type) {
        client.work("java." + name + ".echo", task -> echo(task, type));
        return client.work("java." + name + ".call", job -> call(client, job, type));
    }

    public static void main(String[] args) throws Exception {
        Client client = Mq9.connect();
        serve(client, "any", Object.class);
        serve(client, "cart", Cart.class);
        serve(client, "order", Order.class).join();
    }
}
