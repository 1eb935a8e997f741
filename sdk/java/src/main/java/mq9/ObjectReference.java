package mq9;

import java.nio.ByteBuffer;
import java.security.GeneralSecurityException;
import java.util.Base64;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Pattern;
import javax.crypto.AEADBadTagException;
import javax.crypto.Cipher;
import javax.crypto.spec.GCMParameterSpec;
import javax.crypto.spec.SecretKeySpec;

/**
 * Names an object: content that the broker stores in parts, beside its message or task. The id
 * permits reading, so no error and no log may contain it.
 *
 * @param size of the plain content, in bytes
 * @param sha256 of the plain content, in hexadecimal digits
 * @param type of a result: {@code json}, {@code text} or {@code bytes}; otherwise an empty text
 * @param key encrypts the parts of sealed content; otherwise null
 */
record ObjectReference(
        String id,
        String mailbox,
        long size,
        long parts,
        String sha256,
        String type,
        byte[] key,
        String name,
        String mediaType) {
    static final String HEADER = "mq9-object";
    static final int KEY_BYTES = 32;

    private static final String FIELD = "$object";
    private static final Pattern ID = Pattern.compile("[0-9a-f]{32}");
    private static final int NONCE_BYTES = 12;
    private static final int TAG_BITS = 128;

    /** The reference in the payload of a message. Throws DATA_DAMAGED. */
    static ObjectReference parse(byte[] payload) {
        try {
            return from(Json.parseUtf8(payload));
        } catch (IllegalArgumentException notJson) {
            throw corrupted("its reference is invalid");
        }
    }

    /** The reference in a decoded value. Throws DATA_DAMAGED. */
    static ObjectReference from(Object value) {
        try {
            Fields fields = Fields.of(value).object(FIELD);
            byte[] key = fields.has("key") ? Base64.getDecoder().decode(fields.text("key")) : null;
            String mailbox = fields.text("mailbox");
            Wire.subject("OBJECT.GET", mailbox);
            if (fields.map().get("size") instanceof Long size
                    && fields.map().get("parts") instanceof Long parts
                    && size >= 0
                    && parts >= 1
                    && ID.matcher(fields.text("id")).matches()
                    && (key == null || key.length == KEY_BYTES)) {
                return new ObjectReference(
                        fields.text("id"),
                        mailbox,
                        size,
                        parts,
                        fields.text("sha256"),
                        fields.text("type"),
                        key,
                        fields.text("name"),
                        fields.text("media_type"));
            }
        } catch (IllegalArgumentException | Mq9Exception unknownForm) {
            // Its text could contain a part of the reference.
        }
        throw corrupted("its reference is invalid");
    }

    /** Whether a decoded value is a valid reference, and nothing else. */
    static boolean isReference(Object value) {
        try {
            return value instanceof Map<?, ?> fields
                    && fields.size() == 1
                    && fields.containsKey(FIELD)
                    && from(value) != null;
        } catch (Mq9Exception.StorageError invalid) {
            return false;
        }
    }

    /** Returns the same object as this file inside a value. */
    ObjectReference describing(Mq9File file) {
        return new ObjectReference(
                id, mailbox, size, parts, sha256, "", key, file.name(), file.mediaType());
    }

    /** The end of an address that names its cluster, or an empty text. */
    static String clusterOf(String address) {
        int start = address.indexOf('@');
        return start < 0 ? "" : address.substring(start).split("[~/]", 2)[0];
    }

    /** Adds a cluster to the references in a result, which its agent has written for its own. */
    @SuppressWarnings("unchecked")
    static void nameCluster(Object value, String cluster) {
        if (cluster.isEmpty()) {
            return;
        }
        if (isReference(value)) {
            Map<String, Object> fields = ((Map<String, Map<String, Object>>) value).get(FIELD);
            String mailbox = from(value).mailbox();
            fields.put("mailbox", mailbox.contains("@") ? mailbox : mailbox + cluster);
        } else if (value instanceof Map<?, ?> members) {
            members.values().forEach(member -> nameCluster(member, cluster));
        } else if (value instanceof List<?> items) {
            items.forEach(item -> nameCluster(item, cluster));
        }
    }

    static Mq9Exception corrupted(String reason) {
        return new Mq9Exception.StorageError("DATA_DAMAGED", "the content is damaged: " + reason);
    }

    /** Encrypts or decrypts a part. {@code mode} is that of a Cipher. Throws DATA_DAMAGED. */
    static byte[] crypt(int mode, byte[] key, long number, byte[] part) {
        byte[] nonce =
                ByteBuffer.allocate(NONCE_BYTES).putLong(NONCE_BYTES - Long.BYTES, number).array();
        if (mode == Cipher.DECRYPT_MODE && part.length < TAG_BITS / Byte.SIZE) {
            throw corrupted("part " + number + " is altered");
        }
        try {
            Cipher cipher = Cipher.getInstance("AES/GCM/NoPadding");
            cipher.init(mode, new SecretKeySpec(key, "AES"), new GCMParameterSpec(TAG_BITS, nonce));
            return cipher.doFinal(part);
        } catch (AEADBadTagException altered) {
            throw corrupted("part " + number + " is altered");
        } catch (GeneralSecurityException missing) {
            throw new IllegalStateException(
                    "this Java runtime lacks an algorithm for sealed messages", missing);
        }
    }

    /** The value of the header that ties the object to a message or a task. */
    String header() {
        return id + " " + parts;
    }

    /** The payload of the message, or the result of the task. */
    Map<String, Object> value() {
        Map<String, Object> fields = new LinkedHashMap<>();
        fields.put("id", id);
        fields.put("mailbox", mailbox);
        fields.put("size", size);
        fields.put("parts", parts);
        fields.put("sha256", sha256);
        fields.put("type", type);
        fields.put("name", name);
        fields.put("media_type", mediaType);
        fields.values().removeIf(""::equals);
        if (key != null) {
            fields.put("key", Base64.getEncoder().encodeToString(key));
        }
        return Map.of(FIELD, fields);
    }

    @Override
    public String toString() {
        return "an object of " + size + " bytes";
    }
}
