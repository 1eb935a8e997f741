package mq9;

import static mq9.Bytes.join;
import static mq9.Bytes.twoBytes;
import static mq9.Bytes.utf8;

import java.security.GeneralSecurityException;
import java.security.KeyPair;
import java.security.PrivateKey;
import java.security.PublicKey;
import java.util.Arrays;
import javax.crypto.AEADBadTagException;
import javax.crypto.Cipher;
import javax.crypto.KeyAgreement;
import javax.crypto.Mac;
import javax.crypto.spec.GCMParameterSpec;
import javax.crypto.spec.SecretKeySpec;

/**
 * One message of HPKE (RFC 9180) in its base mode, with DHKEM(P-256, HKDF-SHA256), HKDF-SHA256 and
 * AES-128-GCM.
 *
 * <p>The JDK has all parts of it, and this class only connects them. The conformance suite checks
 * it with the numbers of appendix A.3.
 */
final class Hpke {
    // The ids of the algorithms: section 7.
    private static final byte[] KEM = join(utf8("KEM"), twoBytes(0x10));
    private static final byte[] SUITE =
            join(utf8("HPKE"), twoBytes(0x10), twoBytes(1), twoBytes(1));
    private static final byte[] VERSION = utf8("HPKE-v1");
    private static final byte[] BASE_MODE = {0};
    private static final byte[] EMPTY = {};
    private static final int HASH_BYTES = 32;
    private static final int KEY_BYTES = 16;
    private static final int NONCE_BYTES = 12;
    private static final int TAG_BYTES = 16;

    private Hpke() {}

    /** {@code enc} and the ciphertext, with a new random key for each call. */
    static byte[] seal(PublicKey recipient, byte[] info, byte[] aad, byte[] content)
            throws GeneralSecurityException {
        KeyPair ephemeral = P256.newKeyPair();
        byte[] enc = P256.point(ephemeral.getPublic());
        byte[] secret =
                sharedSecret(ephemeral.getPrivate(), recipient, join(enc, P256.point(recipient)));
        return join(enc, cipher(Cipher.ENCRYPT_MODE, secret, info, aad).doFinal(content));
    }

    /** The content. Throws an exception if the envelope is altered, or for another key. */
    static byte[] open(KeyPair own, byte[] info, byte[] aad, byte[] envelope)
            throws GeneralSecurityException {
        if (envelope.length < P256.POINT_BYTES + TAG_BYTES) {
            throw new AEADBadTagException("too short");
        }
        byte[] enc = Arrays.copyOf(envelope, P256.POINT_BYTES);
        byte[] secret =
                sharedSecret(
                        own.getPrivate(),
                        P256.publicKey(enc),
                        join(enc, P256.point(own.getPublic())));
        return cipher(Cipher.DECRYPT_MODE, secret, info, aad)
                .doFinal(envelope, enc.length, envelope.length - enc.length);
    }

    /** Section 4.1. */
    private static byte[] sharedSecret(PrivateKey own, PublicKey other, byte[] kemContext)
            throws GeneralSecurityException {
        KeyAgreement agreement = KeyAgreement.getInstance("ECDH");
        agreement.init(own);
        agreement.doPhase(other, true);
        byte[] key = extract(KEM, EMPTY, "eae_prk", agreement.generateSecret());
        return expand(KEM, key, "shared_secret", kemContext, HASH_BYTES);
    }

    /** The key schedule of section 5.1. The first message has the base nonce. */
    private static Cipher cipher(int mode, byte[] sharedSecret, byte[] info, byte[] aad)
            throws GeneralSecurityException {
        byte[] context =
                join(
                        BASE_MODE,
                        extract(SUITE, EMPTY, "psk_id_hash", EMPTY),
                        extract(SUITE, EMPTY, "info_hash", info));
        byte[] secret = extract(SUITE, sharedSecret, "secret", EMPTY);
        byte[] key = expand(SUITE, secret, "key", context, KEY_BYTES);
        byte[] nonce = expand(SUITE, secret, "base_nonce", context, NONCE_BYTES);
        Cipher cipher = Cipher.getInstance("AES/GCM/NoPadding");
        cipher.init(
                mode, new SecretKeySpec(key, "AES"), new GCMParameterSpec(8 * TAG_BYTES, nonce));
        cipher.updateAAD(aad);
        return cipher;
    }

    /** LabeledExtract of section 4. For HKDF, an empty salt is the same as zeros. */
    private static byte[] extract(byte[] suite, byte[] salt, String label, byte[] input)
            throws GeneralSecurityException {
        return hmac(
                salt.length == 0 ? new byte[HASH_BYTES] : salt,
                join(VERSION, suite, utf8(label), input));
    }

    /** LabeledExpand of section 4, for up to one block of HKDF. */
    private static byte[] expand(byte[] suite, byte[] key, String label, byte[] info, int size)
            throws GeneralSecurityException {
        return Arrays.copyOf(
                hmac(key, join(twoBytes(size), VERSION, suite, utf8(label), info, new byte[] {1})),
                size);
    }

    private static byte[] hmac(byte[] key, byte[] data) throws GeneralSecurityException {
        Mac mac = Mac.getInstance("HmacSHA256");
        mac.init(new SecretKeySpec(key, "HmacSHA256"));
        return mac.doFinal(data);
    }
}
