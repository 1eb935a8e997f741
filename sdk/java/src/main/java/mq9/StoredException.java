package mq9;

import java.lang.reflect.Constructor;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.stream.Stream;

/**
 * An exception as the value of a row, so that a replay takes the same {@code catch}: its class,
 * text, fields and cause.
 */
final class StoredException {
    private static final String GLOBAL = "global"; // whether the function could load the class
    private static final int CAUSES_MAX = 4;
    private static final int CHARS_MAX = 16_384; // of the text, and of each field
    private static final String SQL =
            "java.sql.SQLException"; // its module is closed, and can be absent
    private static final List<Class<?>> DATA =
            List.of(
                    String.class,
                    Number.class,
                    Boolean.class,
                    Enum.class,
                    Record.class,
                    Collection.class,
                    Map.class,
                    Duration.class,
                    Instant.class);

    private StoredException() {}

    /** The class of a stored exception does not exist, so a replay could take another handler. */
    static final class ClassGone extends Exception {
        ClassGone(String name) {
            super("the exception class " + name + " is gone: keep it until its tasks have ended");
        }
    }

    /** {@code loader} finds the classes that the function can name in a {@code catch}. */
    static Map<String, Object> of(Throwable failure, ClassLoader loader) {
        return of(failure, loader, CAUSES_MAX);
    }

    private static Map<String, Object> of(Throwable failure, ClassLoader loader, int causes) {
        List<String> names = classesOf(failure.getClass()).map(Class::getName).toList();
        Map<String, Object> stored =
                new HashMap<>(
                        Map.of("type", names.get(0), "bases", names.subList(1, names.size())));
        // A worker of release 0.7 lacks this class. It must restore the base class, and not pause.
        boolean isKnownEverywhere = !(failure instanceof Mq9Exception.RateLimited);
        stored.put(GLOBAL, isKnownEverywhere && find(names.get(0), loader) != null);
        String text = failure.getMessage();
        stored.put(
                "message",
                text == null
                        ? null
                        : Json.decode(
                                Bytes.utf8(text.substring(0, Math.min(text.length(), CHARS_MAX)))));
        Map<String, Object> fields = new HashMap<>();
        fieldsOf(failure.getClass())
                .forEach(field -> keep(fields, field.getName(), () -> field.get(failure)));
        for (String getter :
                names.contains(SQL) ? List.of("getSQLState", "getErrorCode") : List.<String>of()) {
            keep(fields, getter, () -> Class.forName(SQL).getMethod(getter).invoke(failure));
        }
        stored.put("fields", fields);
        Throwable cause = failure.getCause();
        if ((cause instanceof Exception || cause instanceof Error) && causes > 0) {
            stored.put("cause", of(cause, loader, causes - 1));
        }
        return stored;
    }

    private static void keep(Map<String, Object> fields, String name, Callable<Object> read) {
        try {
            Object value = read.call();
            if (DATA.stream().anyMatch(type -> type.isInstance(value))
                    && Json.write(value).length() <= CHARS_MAX) {
                fields.put(name, Json.normalized(value, name));
            }
        } catch (Exception noJson) {
            // The exception itself matters more than this field.
        }
    }

    private static Stream<Class<?>> classesOf(Class<?> type) {
        return Stream.iterate(type, each -> each != Throwable.class, Class::getSuperclass);
    }

    private static List<Field> fieldsOf(Class<?> type) {
        return classesOf(type)
                .flatMap(each -> Stream.of(each.getDeclaredFields()))
                .filter(field ->
                        !Modifier.isStatic(field.getModifiers()) && field.trySetAccessible())
                .toList();
    }

    /**
     * The exception with its class. Only a class that no {@code catch} can name becomes its nearest
     * base class: an anonymous one, or one that the function could not load in the first run
     * either.
     */
    static Throwable restore(Fields stored, ClassLoader loader) throws ClassGone {
        List<String> names = new ArrayList<>(List.of(stored.text("type")));
        names.addAll(stored.items("bases", String.class));
        boolean isOfJava =
                names.contains(Exception.class.getName()) || names.contains(Error.class.getName());
        if (!isOfJava) {
            return new RuntimeException(stored.text("message"));
        }
        boolean wasHidden = Boolean.FALSE.equals(stored.map().get(GLOBAL));
        for (int index = 0; ; index++) {
            String name = names.get(index);
            Class<?> type = find(name, loader);
            boolean isAnonymous = name.matches(".*\\$\\d+");
            // A release can give the number of an anonymous class to another one.
            if (type != null
                    && (!isAnonymous
                            || type.getSuperclass().getName().equals(names.get(index + 1)))) {
                return restore(type, stored, loader);
            }
            if (!isAnonymous && !wasHidden) {
                throw new ClassGone(name);
            }
        }
    }

    private static Throwable restore(Class<?> type, Fields stored, ClassLoader loader)
            throws ClassGone {
        try {
            Throwable failure = allocate(type, stored);
            setFields(failure, stored.object("fields"));
            if (stored.has("cause") && failure.getCause() == null) {
                setCause(failure, restore(stored.object("cause"), loader));
            }
            return failure;
        } catch (ReflectiveOperationException
                | LinkageError unusable) { // such as an abstract class
            throw new ClassGone(type.getName());
        }
    }

    /** Returns the exception class with this name, or null if there is no such exception class. */
    private static Class<?> find(String name, ClassLoader loader) {
        try {
            return Class.forName(name, false, loader).asSubclass(Throwable.class);
        } catch (ClassNotFoundException | ClassCastException | LinkageError unknown) {
            return null;
        }
    }

    private static void setCause(Throwable failure, Throwable cause) {
        try {
            failure.initCause(cause);
        } catch (IllegalStateException | IllegalArgumentException | ClassCastException refused) {
            // The class has its own rules for causes.
        }
    }

    /**
     * Runs only a constructor of the JDK, as deserialization does. That of the class could do
     * anything with the text.
     */
    private static Throwable allocate(Class<?> type, Fields stored)
            throws ReflectiveOperationException {
        Constructor<?> base = Throwable.class.getConstructor(String.class);
        Object[] arguments = {stored.map().get("message")};
        if (classesOf(type).anyMatch(each -> each.getName().equals(SQL))) {
            Fields fields = stored.object("fields");
            base = Class.forName(SQL).getConstructor(String.class, String.class, int.class);
            arguments =
                    new Object[] {
                        arguments[0],
                        fields.map().get("getSQLState"),
                        (int) fields.number("getErrorCode")
                    };
        }
        Class<?> factory =
                Class.forName(
                        "sun.reflect.ReflectionFactory"); // exported, but javac warns about its
        // name
        Object made =
                factory.getMethod("newConstructorForSerialization", Class.class, Constructor.class)
                        .invoke(factory.getMethod("getReflectionFactory").invoke(null), type, base);
        return (Throwable) ((Constructor<?>) made).newInstance(arguments);
    }

    private static void setFields(Throwable failure, Fields values) throws IllegalAccessException {
        for (Field field : fieldsOf(failure.getClass())) {
            try {
                if (values.has(field.getName())) {
                    field.set(
                            failure,
                            Json.restored(
                                    values.map().get(field.getName()),
                                    field.getGenericType(),
                                    true));
                }
            } catch (Mq9Exception otherType) {
                // The class has changed, and is still the right one to catch.
            }
        }
    }
}
