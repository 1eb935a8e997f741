package mq9;

import static mq9.Habits.check;
import static mq9.Habits.checkEqual;

import com.fasterxml.jackson.annotation.JsonAlias;
import com.fasterxml.jackson.annotation.JsonProperty;
import com.fasterxml.jackson.databind.PropertyNamingStrategies;
import com.fasterxml.jackson.databind.annotation.JsonNaming;
import com.google.gson.JsonElement;
import com.google.gson.JsonPrimitive;
import com.google.gson.JsonSerializationContext;
import com.google.gson.JsonSerializer;
import com.google.gson.annotations.JsonAdapter;
import java.lang.reflect.Type;
import java.math.BigDecimal;
import java.time.Duration;
import java.time.Instant;
import java.time.LocalDateTime;
import java.time.ZoneId;
import java.time.ZonedDateTime;
import java.util.ArrayList;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;

/** A value arrives as it was sent, or an error names its field. {@link Habits} runs these tests. */
final class ExactValues {
    private enum Level {
        @JsonProperty("low")
        LOW,
        HIGH
    }

    private record Invoice(
            @JsonProperty("total_due") @JsonAlias("sum") BigDecimal total,
            LocalDateTime due,
            Level level) {}

    @JsonNaming(PropertyNamingStrategies.SnakeCaseStrategy.class)
    private record Customer(long accountID, Optional<String> nickName) {}

    private record Scalars(
            byte tiny,
            short small,
            int count,
            long id,
            float ratio,
            double size,
            boolean paid,
            Level level,
            Instant time,
            BigDecimal total,
            Optional<String> note) {}

    private static class Payment {
        private int cents = 1;

        @JsonProperty("amount_cents")
        int getCents() {
            return cents;
        }
    }

    private static final class CardPayment extends Payment {
        String card = "4111";
    }

    private record Line(BigDecimal unitPrice, boolean dryRun) {}

    private record Sale(Payment payment) {}

    private record Mail(Set<String> to, Object copies) {}

    @JsonAdapter(RefundAsText.class)
    private abstract static class Refund {}

    private static final class Voucher extends Refund {
        int euros = 5;
    }

    private static final class RefundAsText implements JsonSerializer<Refund> {
        @Override
        public JsonElement serialize(Refund refund, Type type, JsonSerializationContext context) {
            return new JsonPrimitive("voucher " + ((Voucher) refund).euros);
        }
    }

    private record Return(Refund refund) {}

    private static final LocalDateTime HALF_PAST = LocalDateTime.of(2027, 1, 4, 9, 30);
    private static final Invoice INVOICE =
            new Invoice(new BigDecimal("19.90"), HALF_PAST, Level.LOW);

    private ExactValues() {}

    static void run(Client client) {
        amountsKeepDigitsAndScale(client);
        decimalsOfAReplay();
        floatsTakeTheNearestValue();
        scalarsAreTolerantByDefault();
        keysInOtherSpellings();
        shuffledSetsHaveAFixedOrder();
        adapterOfABaseClass();
        with(JsonNumbers.EXACT_NUMBERS, ExactValues::fractionsWithoutAType);
        with(
                JsonNumbers.EXACT_NUMBERS,
                () -> with(JsonScalars.STRICT_ENUMS, ExactValues::misfitsNameTheirField));
        timesHaveSecondsAndZones();
        namesAndConstantsByDefault();
        with(JsonNames.SENDS_ANNOTATED, ExactValues::namesOfJackson);
        with(JsonNames.SENDS_ANNOTATED, ExactValues::digestsOfRelease09);
        digestsOfRelease09();
    }

    private static void with(String property, Runnable test) {
        System.setProperty(property, "true");
        try {
            test.run();
        } finally {
            System.clearProperty(property);
        }
    }

    /** Receivers that were written for release 0.9 expect the Java names. */
    private static void namesAndConstantsByDefault() {
        String json = Json.write(INVOICE);
        checkEqual("{'total':19.90,'due':'2027-01-04T09:30','level':'LOW'}", quoted(json));
        String annotated = json.replace("total", "total_due").replace("LOW", "low");
        checkEqual(INVOICE, Json.parse(annotated, Invoice.class));
        checkEqual(
                new Invoice(INVOICE.total, HALF_PAST, null),
                Json.parse(json.replace("LOW", "NEW"), Invoice.class));
    }

    private static void amountsKeepDigitsAndScale(Client client) {
        String parent = client.mailboxCreate().address();
        String child = client.mailboxCreate().address();
        client.work(child, task -> task.input(BigDecimal.class));
        client.work(
                parent,
                task -> {
                    BigDecimal input = task.input(BigDecimal.class);
                    return List.of(
                            task.step("total", BigDecimal.class, () -> input),
                            task.call(child, input, BigDecimal.class),
                            task.waitFor("paid", BigDecimal.class),
                            task.ask(INVOICE, BigDecimal.class));
                });
        for (String text : List.of("19.90", "25000000.00", "98765432109876543.21")) {
            BigDecimal amount = new BigDecimal(text);
            Task task = client.submit(parent, amount);
            task.signal("paid", amount);
            for (TaskEvent event : task.events()) {
                if (event.taskState() == Task.State.INPUT_REQUIRED) {
                    checkEqual(19.9, ((Map<?, ?>) event.value()).get("total"));
                    task.answer(amount);
                }
            }
            checkEqual(
                    List.of(amount, amount, amount, amount),
                    task.result(new JsonType<List<BigDecimal>>() {}));
            checkEqual(task.result(Object.class), task.status().result());
        }
    }

    /** A new task sets the marker. test_older_numbers.py has a task of release 0.9. */
    private static void decimalsOfAReplay() {
        List<String> paid = new ArrayList<>();
        WorkFunction pay =
                task -> {
                    String text = task.waitFor("net", BigDecimal.class).toString();
                    task.step("pay " + text, Boolean.class, () -> paid.add(text));
                    return task.call("tax", "", BigDecimal.class).toString();
                };
        Simulation simulation =
                new Simulation(pay)
                        .signal("net", new BigDecimal("19.90"))
                        .subtask("tax", new BigDecimal("3.80"));
        checkEqual("3.80", simulation.runWithCrashes("").result(String.class));
        checkEqual(List.of("19.90"), paid);
    }

    private static void floatsTakeTheNearestValue() {
        String json = "[1e-60, 123456789, 1234567890123456789.5]";
        checkEqual(
                List.of(0f, 1.2345679e8f, 1.2345679e18f), List.of(Json.parse(json, Float[].class)));
        checkEqual(List.of(1e-60, 123456789L, 1.2345678901234568e18), Json.parse(json, List.class));
        checkEqual(0x1p53, Json.parse("9007199254740993", Double.class));
        checkEqual(1.0 / 3, Json.as(Json.parse("0.33333333333333333333"), Object.class));
    }

    private static void scalarsAreTolerantByDefault() {
        String json = "{'tiny': 200, 'small': 50000, 'ratio': -1e308, 'paid': ''}";
        Scalars read = Json.parse(json.replace('\'', '"'), Scalars.class);
        checkEqual(
                List.of((byte) 200, (short) 50000, Float.NEGATIVE_INFINITY, false),
                List.of(read.tiny, read.small, read.ratio, read.paid));
    }

    private static void keysInOtherSpellings() {
        String json = "[{'unit_price': 19.90, 'DryRun': true}, {'unit_price': 1, 'unitPrice': 2}]";
        checkEqual(
                List.of(
                        new Line(new BigDecimal("19.90"), true),
                        new Line(new BigDecimal(2), false)),
                List.of(Json.parse(json.replace('\'', '"'), Line[].class)));
        for (String no : List.of("no", "0", "Off", "")) {
            String form = "{\"_unitPrice\": {}, \"dryRun\": \"%s\"}".formatted(no);
            checkEqual(new Line(null, false), Json.parse(form, Line.class));
        }
        try {
            check(false, Json.parse("{\"dry_run\": \"yes\"}", Line.class));
        } catch (IllegalArgumentException refusal) {
            check(refusal.getMessage().contains("$.dryRun"), refusal);
        }
    }

    private static void shuffledSetsHaveAFixedOrder() {
        List<String> names = List.of("ana", "bob", "cy", "dora", "eve", "finn", "gus");
        Set<String> shuffled = Set.copyOf(names);
        checkEqual(Json.write(names), Json.write(shuffled));
        Object expected = new Mail(new LinkedHashSet<>(names), names);
        checkEqual(Json.write(expected), Json.write(new Mail(shuffled, shuffled)));
        checkEqual(
                Json.digestedText(expected, ""),
                Json.digestedText(new Mail(shuffled, shuffled), ""));
        checkEqual("[2,1]", Json.write(new LinkedHashSet<>(List.of(2, 1))));
    }

    private static void adapterOfABaseClass() {
        checkEqual("{'refund':'voucher 5'}", quoted(Json.write(new Return(new Voucher()))));
    }

    private static void fractionsWithoutAType() {
        String json = "[19.90, 1e-05, 2e23, 0.10000000000000001, -0.0, 98765432109876543.21]";
        List<Object> expected =
                List.of(19.9, 1e-5, 2e23, 0.1, -0.0, new BigDecimal("98765432109876543.21"));
        checkEqual(expected, Json.parse(json, Object.class));
        checkEqual(expected, Json.as(Json.parse(json), List.class));
    }

    private static void misfitsNameTheirField() {
        String misfits =
                "tiny=200 small=40000 count=4294967297 count=1.5 id=9223372036854775808 id=1e999999999"
                        + " ratio=16777217 ratio=1e39 size=1323460789004140545 size=98765432109876543.21"
                        + " size=1e-400 paid=\"yes\" paid=1 level=\"other\" time=\"today\" total=\"much\"";
        for (String misfit : misfits.split(" ")) {
            String[] parts = misfit.split("=");
            try {
                Json.parse("[{}, {\"" + parts[0] + "\": " + parts[1] + "}]", Scalars[].class);
                check(false, misfit);
            } catch (IllegalArgumentException refusal) {
                check(refusal.getMessage().contains("$[1]." + parts[0]), refusal);
            }
        }
        checkEqual(0x1p60, Json.parse("1152921504606846976", Double.class));
        String fitting =
                "{'count': 2.0, 'id': '7', 'ratio': 0.123456789012, 'size': 100000000000000000000}";
        Scalars read = Json.parse(fitting.replace('\'', '"'), Scalars.class);
        checkEqual(
                List.of(2, 7L, 0.12345679f, 1e20),
                List.of(read.count, read.id, read.ratio, read.size));
    }

    private static void timesHaveSecondsAndZones() {
        ZonedDateTime zoned = HALF_PAST.atZone(ZoneId.of("Europe/Berlin"));
        checkEqual(
                List.of("2027-01-04T09:30:00+01:00[Europe/Berlin]", "09:30", "+01:00", "PT1M"),
                Json.parse(
                        Json.write(
                                List.of(
                                        zoned,
                                        zoned.toLocalTime(),
                                        zoned.getOffset(),
                                        Duration.ofMinutes(1)))));
        checkEqual(zoned, Json.parse(Json.write(zoned), ZonedDateTime.class));
        checkEqual(zoned.toInstant(), Json.parse(Json.write(zoned), Instant.class));
    }

    private static void namesOfJackson() {
        String json = Json.write(INVOICE);
        checkEqual("{'total_due':19.90,'due':'2027-01-04T09:30','level':'low'}", quoted(json));
        for (String name : List.of("total_due", "sum", "total")) {
            checkEqual(INVOICE, Json.parse(json.replace("total_due", name), Invoice.class));
        }
        checkEqual(
                new Customer(7, Optional.empty()),
                Json.parse("{\"account_id\": 7}", Customer.class));
        Sale sale = new Sale(new CardPayment());
        checkEqual("{'payment':{'card':'4111','amount_cents':1}}", quoted(Json.write(sale)));
        Concurrency.checkReplay(INVOICE, task -> task.step("bill", Invoice.class, () -> INVOICE));
        Concurrency.checkReplay(
                "4111",
                task -> ((CardPayment) task.step("sell", Sale.class, () -> sale).payment).card);
        // A snapshot without a journal knows a question only by its JSON.
        AskOptions unanswered = new AskOptions().timeout(Duration.ofDays(1)).defaultAnswer("late");
        checkEqual(
                2,
                new Simulation(task -> task.ask(INVOICE, String.class, unanswered)).run("").runs());
    }

    /** Suspended tasks know their steps, subtasks and messages by these texts. */
    private static void digestsOfRelease09() {
        checkEqual(
                "{'due':'2027-01-04T09:30','level':'LOW','total':19.9}",
                quoted(Json.decode(CallNames.input(INVOICE))));
        checkEqual(
                "{'total':19.90,'due':'2027-01-04T09:30','level':'LOW'}",
                quoted(Json.decode(Values.encodeForJournal(INVOICE).digested())));
    }

    private static String quoted(String json) {
        return json.replace('"', '\'');
    }
}
