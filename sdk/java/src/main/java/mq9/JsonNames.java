package mq9;

import com.google.gson.FieldNamingStrategy;
import com.google.gson.annotations.JsonAdapter;
import com.google.gson.annotations.SerializedName;
import java.lang.annotation.Annotation;
import java.lang.reflect.AnnotatedElement;
import java.lang.reflect.Field;
import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.Stream;

/**
 * The names of fields and constants in JSON. Gson's {@code @SerializedName} comes first, then
 * Jackson's {@code @JsonProperty}, {@code @JsonAlias} and {@code @JsonNaming}. Reflection reads
 * those, so the client does not depend on Jackson.
 */
enum JsonNames implements FieldNamingStrategy {
    /** Writes Jackson's names. A program chooses this with {@link #SENDS_ANNOTATED}. */
    ANNOTATED,

    /**
     * Writes the Java names. Receivers that were written for release 0.9, and its workers in a
     * replay, would take a field with Jackson's name for a missing one.
     */
    DECLARED;

    /** A system property. */
    static final String SENDS_ANNOTATED = "mq9.jacksonNames";

    private static final AtomicBoolean HAS_WARNED = new AtomicBoolean();

    private static final String PROPERTY = "com.fasterxml.jackson.annotation.JsonProperty";
    private static final String ALIAS = "com.fasterxml.jackson.annotation.JsonAlias";

    /** Versions 2 and 3 of Jackson have it in different packages. */
    private static final String NAMING = ".jackson.databind.annotation.JsonNaming";

    @Override
    public String translateName(Field field) {
        return of(field).get(0);
    }

    /** The name that is written, and then the other ones that are read. */
    List<String> of(Field field) {
        SerializedName own = field.getAnnotation(SerializedName.class);
        if (own != null) {
            return List.of(own.value());
        }
        List<AnnotatedElement> members = withAccessors(field);
        String annotated =
                valuesOf(PROPERTY, members.stream())
                        .map(String::valueOf)
                        .filter(name -> !name.isEmpty())
                        .findFirst()
                        .orElseGet(() -> byStrategy(field));
        warnIfUndecided(field, annotated);
        List<String> names = new ArrayList<>();
        names.add(this == ANNOTATED ? annotated : field.getName());
        names.add(annotated);
        valuesOf(ALIAS, members.stream())
                .forEach(aliases -> names.addAll(List.of((String[]) aliases)));
        names.add(field.getName());
        return names.stream().distinct().toList();
    }

    /** Either name can be a missing field for the receiver, so the program should choose. */
    private static void warnIfUndecided(Field field, String annotated) {
        boolean isDecided = System.getProperty(SENDS_ANNOTATED) != null;
        if (isDecided || annotated.equals(field.getName()) || HAS_WARNED.getAndSet(true)) {
            return;
        }
        String text = "%s.%s is sent with its Java name, not as %s: set -D%s to true or false";
        String owner = field.getDeclaringClass().getSimpleName();
        Connection.log(text.formatted(owner, field.getName(), annotated, SENDS_ANNOTATED), null);
    }

    /** The same for a constant. */
    List<String> ofConstant(Enum<?> constant) {
        try {
            return of(constant.getDeclaringClass().getField(constant.name()));
        } catch (NoSuchFieldException obfuscated) {
            return List.of(constant.name());
        }
    }

    static boolean hasOwnAdapter(Class<?> type) {
        return type.isAnnotationPresent(JsonAdapter.class);
    }

    /** The field, its getter and setter, and the parameters of constructors with its name. */
    private static List<AnnotatedElement> withAccessors(Field field) {
        String name = field.getName();
        String capitalized = capitalized(name);
        List<String> accessors =
                List.of(name, "get" + capitalized, "is" + capitalized, "set" + capitalized);
        List<AnnotatedElement> members = new ArrayList<>(List.of(field));
        try {
            for (Method method : field.getDeclaringClass().getDeclaredMethods()) {
                if (accessors.contains(method.getName())) {
                    members.add(method);
                }
            }
            Stream.of(field.getDeclaringClass().getDeclaredConstructors())
                    .flatMap(constructor -> Stream.of(constructor.getParameters()))
                    .filter(parameter -> parameter.getName().equals(name))
                    .forEach(members::add);
        } catch (NoClassDefFoundError optional) {
            // A method names a library that the program lacks. The fields are still usable.
        }
        return members;
    }

    private static String byStrategy(Field field) {
        Stream<Class<?>> classes =
                Stream.iterate(field.getDeclaringClass(), Objects::nonNull, Class::getSuperclass);
        Object strategy = valuesOf(NAMING, classes).findFirst().orElse(null);
        String name = field.getName();
        if (strategy == null || field.isEnumConstant()) {
            return name;
        }
        String words = name.replaceAll("(?<=[^\\p{Lu}_])(?=\\p{Lu})", " ").toLowerCase(Locale.ROOT);
        return switch (((Class<?>) strategy).getSimpleName()) {
            case "SnakeCaseStrategy" -> words.replace(' ', '_');
            case "UpperSnakeCaseStrategy" -> words.replace(' ', '_').toUpperCase(Locale.ROOT);
            case "KebabCaseStrategy" -> words.replace(' ', '-');
            case "LowerDotCaseStrategy" -> words.replace(' ', '.');
            case "LowerCaseStrategy" -> words.replace(" ", "");
            case "UpperCamelCaseStrategy" -> capitalized(name);
            default -> name;
        };
    }

    private static String capitalized(String name) {
        return Character.toUpperCase(name.charAt(0)) + name.substring(1);
    }

    private static Stream<Object> valuesOf(
            String annotation, Stream<? extends AnnotatedElement> members) {
        return members.flatMap(member -> Stream.of(member.getAnnotations()))
                .filter(each -> each.annotationType().getName().endsWith(annotation))
                .map(JsonNames::valueIn);
    }

    private static Object valueIn(Annotation annotation) {
        try {
            return annotation.annotationType().getMethod("value").invoke(annotation);
        } catch (ReflectiveOperationException impossible) {
            throw new IllegalStateException(impossible);
        }
    }
}
