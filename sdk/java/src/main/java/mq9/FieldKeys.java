package mq9;

import com.google.gson.JsonElement;
import com.google.gson.JsonNull;
import com.google.gson.JsonParseException;
import com.google.gson.annotations.SerializedName;
import java.lang.reflect.Constructor;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.Set;

/** Finds the keys of a JSON object that belong to the fields of one class. No IO. */
final class FieldKeys {
    /** The name that Gson reads, by the further names of a field. */
    private final Map<String, String> aliases = new LinkedHashMap<>();

    /** The keys that Gson accepts for a field, by the name that it writes. */
    private final Map<String, List<String>> keys = new LinkedHashMap<>();

    /** The numbers and booleans without a null, by their names. */
    private final Map<String, Field> scalars = new HashMap<>();

    private final Class<?> type;
    private final List<String> optionals = new ArrayList<>();
    private final Set<String> declared = new HashSet<>();

    FieldKeys(Class<?> type, JsonNames names) {
        this.type = type;
        for (Field field : ResultType.fieldsOf(type)) {
            List<String> accepted = names.of(field);
            String name = accepted.get(0);
            accepted.forEach(alias -> aliases.put(alias, name));
            List<String> own = new ArrayList<>(List.of(name));
            if (field.isAnnotationPresent(SerializedName.class)) {
                own.addAll(List.of(field.getAnnotation(SerializedName.class).alternate()));
            }
            if (!Modifier.isTransient(field.getModifiers())) {
                keys.put(name, own);
            }
            declared.addAll(own);
            if (field.getType().isPrimitive() && field.getType() != char.class) {
                scalars.put(name, field);
            }
            if (type.isRecord() && field.getType() == Optional.class) {
                optionals.add(name);
            }
        }
        aliases.keySet().removeAll(declared);
        declared.addAll(aliases.keySet());
    }

    boolean hasFields() {
        return !keys.isEmpty();
    }

    boolean hasAliasesOrOptionals() {
        return !aliases.isEmpty() || !optionals.isEmpty();
    }

    /**
     * Puts each value under the key that Gson reads. A field without a value takes an undeclared
     * key that differs only in case or underscores. An absent Optional of a record becomes empty.
     */
    void align(Map<String, JsonElement> object) {
        aliases.forEach((alias, name) -> object.computeIfAbsent(name, absent -> object.get(alias)));
        List<String> unknown = new ArrayList<>(object.keySet());
        unknown.removeAll(declared);
        List<String> missing = new ArrayList<>();
        keys.forEach((name, own) -> {
            boolean isAbsent = own.stream().noneMatch(object::containsKey);
            if (isAbsent && !takeSimilar(object, name, unknown)) {
                missing.add(name);
            }
        });
        if (Tolerance.current() == Tolerance.NEW_ANSWER) {
            missing.forEach(name -> checkSpelling(name, unknown));
        }
        optionals.forEach(name -> object.putIfAbsent(name, JsonNull.INSTANCE));
    }

    private void checkSpelling(String name, List<String> unknown) {
        for (String key : unknown) {
            if (isTypo(folded(key), folded(name)) || isRequiredScalar(name)) {
                String text = "the field %s is missing, and the key %s is unknown, at path $";
                throw new JsonParseException(text.formatted(name, key));
            }
        }
    }

    /**
     * Whether a field is a number or a boolean without a default. The function could not tell its
     * zero from an answer.
     */
    private boolean isRequiredScalar(String name) {
        return scalars.containsKey(name) && !hasInitializer(scalars.get(name));
    }

    /** Only a new object shows an initializer, and only one that is not zero or false. */
    private boolean hasInitializer(Field field) {
        if (type.isRecord()) { // Gson calls its canonical constructor
            return false;
        }
        try {
            Constructor<?> constructor = type.getDeclaredConstructor();
            if (!constructor.trySetAccessible() || !field.trySetAccessible()) {
                return false;
            }
            Object value = field.get(constructor.newInstance());
            return value instanceof Number number ? number.doubleValue() != 0 : (Boolean) value;
        } catch (ReflectiveOperationException unusable) {
            return false; // Without this constructor, Gson runs no initializer.
        }
    }

    /**
     * Whether two names become equal if each loses at most one letter. Any other key is further
     * data, such as the id of a form.
     */
    private static boolean isTypo(String key, String name) {
        return key.length() <= name.length() + 1
                && !Collections.disjoint(variantsOf(key), variantsOf(name));
    }

    private static Set<String> variantsOf(String name) {
        Set<String> variants = new HashSet<>(Set.of(name));
        for (int at = 0; at < name.length(); at++) {
            variants.add(name.substring(0, at) + name.substring(at + 1));
        }
        return variants;
    }

    private static String folded(String name) {
        return name.replace("_", "").toLowerCase(Locale.ROOT);
    }

    private boolean takeSimilar(
            Map<String, JsonElement> object, String name, List<String> unknown) {
        for (String key : unknown) {
            boolean isOfField =
                    isSimilar(key, name)
                            || aliases.entrySet().stream()
                                    .anyMatch(alias ->
                                            alias.getValue().equals(name)
                                                    && isSimilar(key, alias.getKey()));
            if (isOfField) {
                object.put(name, object.get(key));
                return unknown.remove(key);
            }
        }
        return false;
    }

    /** A leading underscore marks another key, such as `_id` of a database beside `id`. */
    private static boolean isSimilar(String key, String name) {
        return key.startsWith("_") == name.startsWith("_") && folded(key).equals(folded(name));
    }
}
