package mq9;

import java.nio.ByteBuffer;
import java.security.GeneralSecurityException;
import java.util.Arrays;
import java.util.List;

/**
 * Signs and encrypts bytes for one recipient, and opens them: no IO.
 * docs/design/encryption.md#envelope has the format.
 *
 * <p>enc (65) | HPKE ciphertext of: signature (64) | public key of the sender (128) | length of the
 * head (2) | head | body
 */
final class Envelope {
    private static final byte[] INFO = Bytes.utf8("mq9-sealed-1");
    private static final byte[] NO_AAD = {};
    private static final int SIGNATURE_BYTES = 2 * P256.NUMBER_BYTES;
    private static final int HEAD_BYTES_MAX = 0xFFFF;
    private static final int HEAD_START = SealKey.PUBLIC_BYTES + 2; // in the signed part

    /** What an envelope contains, and the agent that has signed it. */
    record Content(String sender, Head head, byte[] body) {}

    private Envelope() {}

    /** {@code sender} is a key of this program. */
    static byte[] seal(SealKey sender, SealKey recipient, Head head, byte[] body) {
        byte[] json = head.encode();
        if (json.length > HEAD_BYTES_MAX) {
            throw Mq9Exception.invalidRequest("the address or the type of the message is too long");
        }
        byte[] signed = Bytes.join(sender.publicBytes, Bytes.twoBytes(json.length), json, body);
        try {
            byte[] signature =
                    P256.sign(sender.signing.getPrivate(), signedText(recipient, signed));
            return Hpke.seal(
                    recipient.encryption.getPublic(), INFO, NO_AAD, Bytes.join(signature, signed));
        } catch (GeneralSecurityException missing) {
            throw new IllegalStateException(
                    "this Java runtime lacks an algorithm for sealed messages", missing);
        }
    }

    /** {@code keys} are the known agents, including this one. Throws NOT_SEALED. */
    static Content open(List<SealKey> keys, String keyId, byte[] envelope) {
        SealKey own =
                keys.stream()
                        .filter(key -> key.isOwn() && key.id.equals(keyId))
                        .findFirst()
                        .orElseThrow(() -> new Mq9Exception.NotSealed(MissingKeys.NO_OWN_KEY));
        try {
            byte[] content = Hpke.open(own.encryption, INFO, NO_AAD, envelope);
            byte[] signed =
                    Arrays.copyOfRange(
                            content, Math.min(SIGNATURE_BYTES, content.length), content.length);
            byte[] publicBytes =
                    Arrays.copyOf(signed, Math.min(SealKey.PUBLIC_BYTES, signed.length));
            SealKey sender =
                    keys.stream()
                            .filter(key -> Arrays.equals(key.publicBytes, publicBytes))
                            .findFirst()
                            .orElseThrow(
                                    () -> new Mq9Exception.NotSealed(MissingKeys.UNKNOWN_SENDER));
            if (!P256.verify(
                    sender.signing.getPublic(),
                    signedText(own, signed),
                    Arrays.copyOf(content, SIGNATURE_BYTES))) {
                throw new Mq9Exception.NotSealed("its signature is wrong");
            }
            return split(sender.name, signed);
        } catch (GeneralSecurityException altered) {
            throw new Mq9Exception.NotSealed("it is altered");
        }
    }

    private static Content split(String sender, byte[] signed) {
        int headBytes =
                signed.length < HEAD_START
                        ? 0
                        : ByteBuffer.wrap(signed).getChar(SealKey.PUBLIC_BYTES);
        int bodyStart = HEAD_START + headBytes;
        if (bodyStart > signed.length) {
            throw Head.invalid();
        }
        Head head = Head.decode(Arrays.copyOfRange(signed, HEAD_START, bodyStart));
        return new Content(sender, head, Arrays.copyOfRange(signed, bodyStart, signed.length));
    }

    /**
     * Returns the text that the signature covers. It includes the key of the recipient, so that a
     * recipient cannot pass the content on to another agent.
     */
    private static byte[] signedText(SealKey recipient, byte[] signed) {
        return Bytes.join(
                INFO, new byte[] {0}, P256.point(recipient.encryption.getPublic()), signed);
    }
}
