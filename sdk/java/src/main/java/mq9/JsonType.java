package mq9;

import java.lang.reflect.ParameterizedType;
import java.lang.reflect.Type;

/**
 * A type with parameters, which a {@link Class} cannot describe: {@code message.json(new
 * JsonType<List<Order>>() {})}.
 *
 * @param <T> the type
 */
public abstract class JsonType<T> {
    final Type type;

    /**
     * The braces after the constructor are necessary: Java keeps type parameters only in
     * subclasses.
     */
    protected JsonType() {
        if (!(getClass().getGenericSuperclass() instanceof ParameterizedType parent)) {
            throw Mq9Exception.invalidRequest(
                    "a JsonType needs its parameter: new JsonType<List<Order>>() {}");
        }
        type = parent.getActualTypeArguments()[0];
    }
}
