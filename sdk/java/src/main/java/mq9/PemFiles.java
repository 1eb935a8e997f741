package mq9;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.PrivateKey;
import java.security.PublicKey;
import java.security.Signature;
import java.security.SignatureException;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.regex.MatchResult;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import javax.net.ssl.KeyManager;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;
import mq9.Credentials.Unreadable;

/**
 * The paths of the certificates and the key for TLS.
 *
 * @param authorities null for those that the JVM trusts
 * @param certificate null if the client has none
 * @param key the file with the key of the certificate
 */
record PemFiles(String authorities, String certificate, String key) {
    private static final Pattern CERTIFICATE = Pattern.compile("BEGIN CERTIFICATE-----([^-]+)");
    private static final Pattern KEY =
            Pattern.compile("BEGIN (RSA |EC )?PRIVATE KEY-----([\\sA-Za-z0-9+/=]+)-----END");

    /** By the algorithm of a key: a signature that shows whether two keys are a pair. */
    private static final Map<String, String> SIGNATURES =
            Map.of("RSA", "SHA256withRSA", "EC", "SHA256withECDSA", "EdDSA", "EdDSA");

    private static final byte DER_SEQUENCE = 0x30;
    private static final byte DER_OCTET_STRING = 0x04;
    private static final byte[] DER_VERSION_0 = {0x02, 1, 0};

    /** In the first byte of a DER length: the other bits count the bytes that follow. */
    private static final int DER_LONG_LENGTH = 0x80;

    /** Returns the PEM files in the options, or null if they name none. */
    static PemFiles of(ConnectOptions options) {
        String authorities = options.get("tlsCa", null);
        String certificate = options.get("tlsCert", null);
        if (certificate == null && options.fields.containsKey("tlsKey")) {
            throw Mq9Exception.invalidRequest("`tlsKey` needs `tlsCert`");
        }
        if (authorities == null && certificate == null) {
            return null;
        }
        return new PemFiles(authorities, certificate, options.get("tlsKey", certificate));
    }

    /** Reads the files. The context is new, so it resumes no session of an old certificate. */
    SSLContext load() throws Unreadable {
        try {
            SSLContext context = SSLContext.getInstance("TLS");
            context.init(
                    certificate == null ? null : identity(),
                    authorities == null ? null : trust(),
                    null);
            return context;
        } catch (Unreadable named) {
            throw named;
        } catch (IOException | GeneralSecurityException failure) {
            String file = certificate == null ? authorities : certificate;
            throw new Unreadable("cannot use " + file + " for TLS: " + failure, failure);
        }
    }

    private TrustManager[] trust() throws IOException, GeneralSecurityException {
        KeyStore store = emptyStore();
        for (Certificate each : certificatesIn(authorities)) {
            store.setCertificateEntry("authority" + store.size(), each);
        }
        TrustManagerFactory factory =
                TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        factory.init(store);
        return factory.getTrustManagers();
    }

    private KeyManager[] identity() throws IOException, GeneralSecurityException {
        Certificate[] chain = certificatesIn(certificate);
        KeyStore store = emptyStore();
        store.setKeyEntry("client", privateKeyFor(chain[0].getPublicKey()), new char[0], chain);
        KeyManagerFactory factory =
                KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
        factory.init(store, new char[0]);
        return factory.getKeyManagers();
    }

    private static KeyStore emptyStore() throws IOException, GeneralSecurityException {
        // The store never leaves the memory. PKCS #12 would spend a long time to encrypt the key.
        KeyStore store = KeyStore.getInstance("JKS");
        store.load(null, null);
        return store;
    }

    /**
     * Returns the certificates in a file: at least one. The file can also contain a key, or have a
     * binary format.
     */
    private static Certificate[] certificatesIn(String path) throws Unreadable {
        byte[] content = Credentials.bytes(path);
        List<MatchResult> blocks =
                CERTIFICATE.matcher(Credentials.asciiIn(content)).results().toList();
        List<Certificate> found = new ArrayList<>();
        try {
            CertificateFactory factory = CertificateFactory.getInstance("X.509");
            for (MatchResult block : blocks) {
                byte[] encoded = Base64.getMimeDecoder().decode(block.group(1));
                found.add(factory.generateCertificate(new ByteArrayInputStream(encoded)));
            }
            if (blocks.isEmpty()) {
                found.addAll(factory.generateCertificates(new ByteArrayInputStream(content)));
            }
        } catch (GeneralSecurityException | IllegalArgumentException invalid) {
            throw new Unreadable(path + " contains no certificate that can be read", invalid);
        }
        if (found.isEmpty()) {
            throw new Unreadable(path + " contains no certificate");
        }
        return found.toArray(Certificate[]::new);
    }

    /** During a rotation, one file can be newer than the other. So this checks the pair. */
    private PrivateKey privateKeyFor(PublicKey publicKey) throws Unreadable {
        Matcher block = KEY.matcher(Credentials.asciiIn(Credentials.bytes(key)));
        if (!block.find()) {
            throw new Unreadable(key + " contains no unencrypted private key in the format PEM");
        }
        try {
            byte[] encoded = Base64.getMimeDecoder().decode(block.group(2));
            byte[] pkcs8 = block.group(1) == null ? encoded : toPkcs8(encoded, publicKey);
            PrivateKey privateKey =
                    KeyFactory.getInstance(publicKey.getAlgorithm())
                            .generatePrivate(new PKCS8EncodedKeySpec(pkcs8));
            checkPair(privateKey, publicKey);
            return privateKey;
        } catch (GeneralSecurityException | IllegalArgumentException other) {
            throw new Unreadable(
                    "the key " + key + " does not match the certificate " + certificate, other);
        }
    }

    private static void checkPair(PrivateKey privateKey, PublicKey publicKey)
            throws GeneralSecurityException {
        String algorithm = SIGNATURES.get(publicKey.getAlgorithm());
        if (algorithm == null) {
            return; // the handshake will show it
        }
        Signature signature = Signature.getInstance(algorithm);
        signature.initSign(privateKey);
        signature.update((byte) 0);
        byte[] signed = signature.sign();
        signature.initVerify(publicKey);
        signature.update((byte) 0);
        if (!signature.verify(signed)) {
            throw new SignatureException("the keys are no pair");
        }
    }

    /**
     * The JDK reads only PKCS #8. That is a version, the algorithm, and the key as PKCS #1 (RSA) or
     * SEC 1 (EC). The algorithm, with its curve, is also the first element of the public key.
     */
    private static byte[] toPkcs8(byte[] privateKey, PublicKey publicKey) {
        byte[] algorithm = derElement(DER_SEQUENCE, derContent(derContent(publicKey.getEncoded())));
        byte[] wrapped = derElement(DER_OCTET_STRING, privateKey);
        return derElement(DER_SEQUENCE, Bytes.join(DER_VERSION_0, algorithm, wrapped));
    }

    /** The content of the first DER element in these bytes. */
    private static byte[] derContent(byte[] elements) {
        int start = 2;
        int length = Byte.toUnsignedInt(elements[1]);
        if (length >= DER_LONG_LENGTH) {
            int end = start + length - DER_LONG_LENGTH;
            for (length = 0; start < end; start++) {
                length = length * 256 + Byte.toUnsignedInt(elements[start]);
            }
        }
        return Arrays.copyOfRange(elements, start, start + length);
    }

    /** The length has its shortest form, as DER requires. No key has 64 KiB. */
    private static byte[] derElement(byte tag, byte[] content) {
        ByteBuffer element = ByteBuffer.allocate(content.length + 4).put(tag);
        if (content.length < DER_LONG_LENGTH) {
            element.put((byte) content.length);
        } else if (content.length < 256) {
            element.put((byte) (DER_LONG_LENGTH + 1)).put((byte) content.length);
        } else {
            element.put((byte) (DER_LONG_LENGTH + 2)).putShort((short) content.length);
        }
        element.put(content);
        return Arrays.copyOf(element.array(), element.position());
    }
}
