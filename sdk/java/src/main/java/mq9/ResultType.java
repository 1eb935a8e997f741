package mq9;

import com.google.gson.JsonElement;
import com.google.gson.JsonParseException;
import com.google.gson.annotations.JsonAdapter;
import com.google.gson.reflect.TypeToken;
import java.io.InputStream;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.lang.reflect.ParameterizedType;
import java.lang.reflect.Type;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.stream.BaseStream;
import java.util.stream.Stream;

/** What the declared type of a step's result shows before the step acts. No IO. */
final class ResultType {
    /** Gson would find out only when it has a value. */
    private static final List<Class<?>> WITHOUT_JSON =
            List.of(Path.class, InputStream.class, BaseStream.class, Future.class);

    private static final Map<Type, List<String>> TRANSIENT_FIELDS = new ConcurrentHashMap<>();

    private ResultType() {}

    /** Returns the fields that JSON omits. Throws INVALID_REQUEST if no value can be stored. */
    static List<String> check(Type type) {
        return TRANSIENT_FIELDS.computeIfAbsent(type, ResultType::examine);
    }

    private static List<String> examine(Type type) {
        try {
            Json.STORED.getAdapter(TypeToken.get(type));
        } catch (JsonParseException | IllegalArgumentException failure) {
            throw refusal(type, Json.reason(failure));
        }
        if (WITHOUT_JSON.contains(TypeToken.get(type).getRawType())) {
            throw refusal(type, "JSON cannot represent it");
        }
        List<String> omitted = new ArrayList<>();
        addTransientFields(type, new HashSet<>(), omitted);
        return List.copyOf(omitted);
    }

    private static Mq9Exception refusal(Type type, String reason) {
        return Mq9Exception.invalidRequest(
                "a step cannot store a "
                        + type.getTypeName()
                        + ", so return a record with its data: "
                        + reason);
    }

    private static void addTransientFields(Type type, Set<Type> seen, List<String> omitted) {
        if (!seen.add(type)) {
            return;
        }
        if (type instanceof ParameterizedType generic) {
            for (Type argument : generic.getActualTypeArguments()) {
                addTransientFields(argument, seen, omitted);
            }
        }
        Class<?> raw = TypeToken.get(type).getRawType();
        if (raw.isArray()) {
            addTransientFields(raw.getComponentType(), seen, omitted);
        }
        for (Field field : fieldsOf(raw)) {
            if (Modifier.isTransient(field.getModifiers())) {
                omitted.add(nameOf(field));
            } else {
                addTransientFields(field.getGenericType(), seen, omitted);
            }
        }
    }

    static String nameOf(Field field) {
        return field.getDeclaringClass().getSimpleName() + "." + field.getName();
    }

    /** The fields of a class of the program, unless it writes its own JSON. */
    static List<Field> fieldsOf(Class<?> type) {
        if (type.isAnnotationPresent(JsonAdapter.class) || type == Mq9File.class) {
            return List.of();
        }
        return Stream.<Class<?>>iterate(
                        type, each -> each != null && isOwnClass(each), Class::getSuperclass)
                .flatMap(each -> Stream.of(each.getDeclaredFields()))
                .filter(field -> !Modifier.isStatic(field.getModifiers()) && !field.isSynthetic())
                .toList();
    }

    /** Whether this is a class or an interface of the program or a library, and no enum. */
    static boolean isOwnClass(Class<?> type) {
        ClassLoader loader = type.getClassLoader();
        boolean isOfJdk = loader == null || loader == ClassLoader.getPlatformClassLoader();
        boolean isGsonTree = JsonElement.class.isAssignableFrom(type);
        return !isOfJdk && !isGsonTree && !Enum.class.isAssignableFrom(type);
    }
}
