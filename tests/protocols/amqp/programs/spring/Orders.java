import java.net.URI;
import java.util.concurrent.atomic.AtomicInteger;
import org.aopalliance.aop.Advice;
import org.springframework.amqp.core.Message;
import org.springframework.amqp.core.MessageListener;
import org.springframework.amqp.core.Queue;
import org.springframework.amqp.rabbit.config.RetryInterceptorBuilder;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.core.RabbitAdmin;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.amqp.rabbit.listener.SimpleMessageListenerContainer;
import org.springframework.amqp.rabbit.retry.RepublishMessageRecoverer;

/**
 * Listeners with transacted channels. The first one rolls back once, and the second one uses up its
 * retries.
 */
public class Orders {
    static final int WAIT_MS = 30_000;
    static CachingConnectionFactory sending, receiving;

    public static void main(String[] args) {
        sending = new CachingConnectionFactory(URI.create(args[0]));
        receiving = new CachingConnectionFactory(URI.create(args[1]));
        for (String name : new String[] {"orders", "bills", "wrong", "errors"}) {
            new RabbitAdmin(sending).declareQueue(new Queue("spring." + name));
        }
        RabbitTemplate sender = transacted(sending), worker = transacted(receiving);

        AtomicInteger runs = new AtomicInteger();
        listen(
                "spring.orders",
                order -> {
                    worker.convertAndSend("spring.bills", "bill " + runs.incrementAndGet());
                    if (runs.get() == 1) throw new IllegalStateException("roll back");
                });
        sender.convertAndSend("spring.orders", "order");
        System.out.println(sender.receiveAndConvert("spring.bills", WAIT_MS));

        AtomicInteger attempts = new AtomicInteger();
        Advice retries =
                RetryInterceptorBuilder.stateless()
                        .maxRetries(2)
                        .backOffOptions(1, 1, 1)
                        .recoverer(
                                new RepublishMessageRecoverer(worker, "", "spring.errors")
                                        .includeStackTrace(true))
                        .build();
        listen("spring.wrong", order -> failAtDepth(attempts.incrementAndGet() * 300), retries);
        sender.convertAndSend("spring.wrong", "order");
        Message failed = sender.receive("spring.errors", WAIT_MS);
        Object trace = failed.getMessageProperties().getHeader("x-exception-stacktrace");
        System.out.println(
                "attempts " + attempts + ", long trace " + (trace.toString().length() > 30_000));
        System.exit(0);
    }

    static RabbitTemplate transacted(CachingConnectionFactory connections) {
        RabbitTemplate template = new RabbitTemplate(connections);
        template.setChannelTransacted(true);
        return template;
    }

    static void listen(String queue, MessageListener listener, Advice... advice) {
        SimpleMessageListenerContainer container = new SimpleMessageListenerContainer(receiving);
        container.setQueueNames(queue);
        container.setChannelTransacted(true);
        container.setAdviceChain(advice);
        container.setMessageListener(listener);
        container.afterPropertiesSet();
        container.start();
    }

    static void failAtDepth(int depth) {
        if (depth == 0) throw new IllegalStateException("wrong order");
        failAtDepth(depth - 1);
    }
}
