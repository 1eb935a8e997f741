import static com.rabbitmq.client.MessageProperties.PERSISTENT_TEXT_PLAIN;

import com.rabbitmq.client.AMQP.BasicProperties;
import com.rabbitmq.client.Channel;
import com.rabbitmq.client.Connection;
import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.Delivery;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;

/**
 * The usual patterns with the Java client. test_patterns.py describes the arguments and the output.
 */
public record Patterns(Channel out, Connection receiver, String name) {
    public static void main(String[] arguments) throws Exception {
        try (var sender = connect(arguments[0]);
                var receiver = connect(arguments[1])) {
            new Patterns(sender.createChannel(), receiver, arguments[2]).run();
        }
    }

    static Connection connect(String url) throws Exception {
        var factory = new ConnectionFactory();
        factory.setUri(url);
        return factory.newConnection();
    }

    static BlockingQueue<Delivery> consume(Channel channel, String queue, boolean noAck)
            throws Exception {
        var inbox = new LinkedBlockingQueue<Delivery>();
        channel.basicConsume(queue, noAck, (tag, message) -> inbox.add(message), tag -> {});
        return inbox;
    }

    String declare(String suffix, boolean durable) throws Exception {
        return out.queueDeclare(name + suffix, durable, false, false, null).getQueue();
    }

    void run() throws Exception {
        hello();
        work();
        route("fanout", "end", "end");
        route("direct", "eu end", "eu us.paid end");
        route("topic", "*.paid eu.# end", "#.late end");
        rpc(out.queueDeclare().getQueue());
        rpc("amq.rabbitmq.reply-to");
        confirms();
    }

    void hello() throws Exception {
        var queue = declare("_hello", false);
        out.basicPublish("", queue, null, "world".getBytes());
        System.out.println(
                "hello "
                        + new String(
                                consume(receiver.createChannel(), queue, true).take().getBody()));
    }

    void work() throws Exception {
        var queue = declare("_work", true);
        for (var body : List.of("1", "2", "3"))
            out.basicPublish("", queue, PERSISTENT_TEXT_PLAIN, body.getBytes());
        Channel stuck = receiver.createChannel(), busy = receiver.createChannel();
        stuck.basicQos(1);
        busy.basicQos(1);
        consume(stuck, queue, false).take();
        var inbox = consume(busy, queue, false);
        for (int number = 0; number < 3; number++) {
            if (number == 2) stuck.close();
            var job = inbox.take();
            busy.basicAck(job.getEnvelope().getDeliveryTag(), false);
            System.out.println(
                    "work " + new String(job.getBody()) + " " + job.getEnvelope().isRedeliver());
        }
    }

    void route(String kind, String... subscribers) throws Exception {
        var exchange = name + "_" + kind;
        out.exchangeDeclare(exchange, kind);
        var channel = receiver.createChannel();
        var inboxes = new ArrayList<BlockingQueue<Delivery>>();
        for (var keys : subscribers) {
            var queue = channel.queueDeclare().getQueue();
            for (var key : keys.split(" ")) channel.queueBind(queue, exchange, key);
            inboxes.add(consume(channel, queue, true));
        }
        for (var key : List.of("eu", "eu.paid", "us.paid", "us.paid.late", "end")) {
            out.basicPublish(exchange, key, null, "order".getBytes());
        }
        for (var inbox : inboxes) {
            String line = kind, key;
            while (!(key = inbox.take().getEnvelope().getRoutingKey()).equals("end"))
                line += " " + key;
            System.out.println(line);
        }
    }

    void rpc(String replyTo) throws Exception {
        var queue = declare("_rpc", false);
        var replies = consume(out, replyTo, true);
        out.basicPublish(
                "",
                queue,
                new BasicProperties.Builder().replyTo(replyTo).correlationId("7").build(),
                "ping".getBytes());
        try (var server = receiver.createChannel()) {
            var asked = consume(server, queue, false).take();
            var properties =
                    new BasicProperties.Builder()
                            .correlationId(asked.getProperties().getCorrelationId())
                            .build();
            var answer = new String(asked.getBody()).toUpperCase();
            server.basicPublish(
                    "", asked.getProperties().getReplyTo(), properties, answer.getBytes());
            server.basicAck(asked.getEnvelope().getDeliveryTag(), false);
        }
        var reply = replies.take();
        System.out.println(
                "rpc "
                        + reply.getProperties().getCorrelationId()
                        + " "
                        + new String(reply.getBody()));
    }

    void confirms() throws Exception {
        var queue = declare("_confirms", true);
        out.confirmSelect();
        for (int number = 0; number < 100; number++)
            out.basicPublish("", queue, PERSISTENT_TEXT_PLAIN, "order".getBytes());
        out.waitForConfirmsOrDie();
        System.out.println("confirmed " + out.queueDelete(queue).getMessageCount());
        out.addReturnListener(message -> System.out.println("returned " + message.getReplyCode()));
        out.basicPublish("", queue, true, null, "order".getBytes());
        out.waitForConfirmsOrDie();
    }
}
