package shop;

import java.net.URI;
import org.springframework.amqp.rabbit.annotation.EnableRabbit;
import org.springframework.amqp.rabbit.annotation.RabbitListener;
import org.springframework.amqp.rabbit.config.SimpleRabbitListenerContainerFactory;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.support.AmqpHeaders;
import org.springframework.amqp.support.converter.JacksonJsonMessageConverter;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.messaging.handler.annotation.Header;

/** A listener with Spring's JSON converter; see ../programs.py. */
@EnableRabbit
public final class SpringAmqp {
    public static void main(String[] arguments) {
        System.setProperty("queue", arguments[2]);
        var factory = new SimpleRabbitListenerContainerFactory();
        factory.setConnectionFactory(new CachingConnectionFactory(URI.create(arguments[1])));
        factory.setMessageConverter(new JacksonJsonMessageConverter());
        var context = new AnnotationConfigApplicationContext();
        context.registerBean("rabbitListenerContainerFactory", SimpleRabbitListenerContainerFactory.class, () -> factory);
        context.register(SpringAmqp.class);
        context.refresh();
    }

    @RabbitListener(queues = "${queue}")
    public void placed(OrderPlaced order, @Header(AmqpHeaders.MESSAGE_ID) String id, @Header("walpost_key") String key) {
        OrderPlaced.print(id, key, order);
    }
}
