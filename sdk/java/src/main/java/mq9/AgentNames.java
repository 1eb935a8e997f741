package mq9;

import java.nio.charset.StandardCharsets;
import java.security.GeneralSecurityException;
import java.text.Normalizer;
import java.util.Base64;
import java.util.Locale;
import java.util.regex.Pattern;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;

/**
 * The address of an agent, and the owner token of its mailbox. Both follow from its name, in the
 * same way in all clients and in the broker.
 */
final class AgentNames {
    static final int ADDRESS_BYTES_MAX = 128;
    private static final int READABLE_CHARS_MAX = 64;
    private static final int HASH_CHARS = 8;
    private static final String BASE32 = "abcdefghijklmnopqrstuvwxyz234567";

    private static final Pattern ADDRESS = Pattern.compile("[a-z0-9]+(?:\\.[a-z0-9]+)*");
    // Languages differ in what they call a space, so this list is complete: the spaces of Unicode,
    // and the byte-order
    // mark.
    private static final Pattern SPACES =
            Pattern.compile(
                    "[\\t-\\r \\x85\\xa0\\u1680\\u2000-\\u200a\\u2028\\u2029"
                            + "\\u202f\\u205f\\u3000\\ufeff]+");
    private static final Pattern ACCENTS = Pattern.compile("[\\u0300-\\u036f]");
    private static final Pattern UPPER = Pattern.compile("[A-Z]");
    private static final Pattern UNREADABLE = Pattern.compile("[^a-z0-9]+");

    private AgentNames() {}

    /**
     * The name without what people cannot see: spaces at its ends, repeated spaces, and two ways to
     * write one accent.
     */
    static String clean(String name) {
        String words = SPACES.matcher(name).replaceAll(" ").replaceAll("^ | $", "");
        return Normalizer.normalize(words, Normalizer.Form.NFC);
    }

    /** The address of the agent with this name. Different names have different addresses. */
    static String addressOf(String name) {
        String clean = clean(name);
        boolean isAddress = clean.length() <= ADDRESS_BYTES_MAX && ADDRESS.matcher(clean).matches();
        return isAddress ? clean : hashedAddress(clean);
    }

    /**
     * The address that earlier releases have made from the name. Different names can have the same
     * one.
     */
    static String earlierAddress(String name) {
        return shortened(name.toLowerCase(Locale.ROOT), ADDRESS_BYTES_MAX);
    }

    /** An address that belongs to this name only: nobody else would choose it. */
    static String hashedAddress(String name) {
        String clean = clean(name);
        String letters =
                ACCENTS.matcher(Normalizer.normalize(clean, Normalizer.Form.NFKD)).replaceAll("");
        String lower =
                UPPER.matcher(letters)
                        .replaceAll(letter -> letter.group().toLowerCase(Locale.ROOT));
        String readable = shortened(lower, READABLE_CHARS_MAX);
        return (readable.isEmpty() ? "agent" : readable) + "." + hash(clean);
    }

    /** The Latin letters and digits of a text, with dots between them. */
    private static String shortened(String text, int length) {
        String words = UNREADABLE.matcher(text).replaceAll(".").replaceAll("^\\.", "");
        return words.substring(0, Math.min(words.length(), length)).replaceAll("\\.$", "");
    }

    private static String hash(String name) {
        byte[] digest = Bytes.sha256(Bytes.utf8(name));
        StringBuilder text = new StringBuilder();
        for (int bit = 0; bit < 5 * HASH_CHARS; bit += 5) {
            int pair = (digest[bit / 8] & 0xff) << 8 | digest[bit / 8 + 1] & 0xff;
            text.append(BASE32.charAt(pair >> 11 - bit % 8 & 31));
        }
        return text.toString();
    }

    /**
     * The owner token of the mailbox at this address, for the programs that know the key of the
     * agent.
     */
    static String ownerToken(String key, String address) {
        try {
            Mac mac = Mac.getInstance("HmacSHA256");
            mac.init(new SecretKeySpec(key.getBytes(StandardCharsets.UTF_8), "HmacSHA256"));
            byte[] digest = mac.doFinal(address.getBytes(StandardCharsets.UTF_8));
            return Base64.getUrlEncoder().withoutPadding().encodeToString(digest);
        } catch (GeneralSecurityException impossible) {
            throw new IllegalStateException(impossible);
        }
    }
}
