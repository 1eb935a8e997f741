import java.util.concurrent.CountDownLatch;
import mq9.Client;
import mq9.Consumer;
import mq9.Mq9;
import org.springframework.boot.SpringApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.event.ContextClosedEvent;
import org.springframework.context.event.EventListener;

/** A service without code for its shutdown: Spring calls {@code close} on its beans. */
@Configuration(proxyBeanMethods = false)
public class Shop {
    private final CountDownLatch closing = new CountDownLatch(1);

    public static void main(String[] args) {
        SpringApplication.run(
                Shop.class, "--spring.main.keep-alive=true", "--spring.main.banner-mode=off");
        System.out.println("ready");
    }

    /** This worker ends with its client, after the other one. */
    @Bean
    Client client() {
        Client client = Mq9.connect();
        client.work("refunds", task -> task.step("pay", String.class, () -> pay(2000)));
        return client;
    }

    @Bean
    Consumer worker(Client client) {
        return client.work("orders", task -> task.step("pay", String.class, () -> pay(1000)));
    }

    @EventListener(ContextClosedEvent.class)
    void onClosing() {
        closing.countDown();
    }

    private String pay(long afterSignalMs) throws InterruptedException {
        System.out.println("begins");
        closing.await();
        Thread.sleep(afterSignalMs);
        return "receipt";
    }
}
