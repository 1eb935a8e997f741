package mq9;

import java.math.BigInteger;
import java.security.AlgorithmParameters;
import java.security.GeneralSecurityException;
import java.security.InvalidKeyException;
import java.security.KeyFactory;
import java.security.KeyPair;
import java.security.KeyPairGenerator;
import java.security.PrivateKey;
import java.security.PublicKey;
import java.security.Signature;
import java.security.interfaces.ECPublicKey;
import java.security.spec.ECFieldFp;
import java.security.spec.ECGenParameterSpec;
import java.security.spec.ECParameterSpec;
import java.security.spec.ECPoint;
import java.security.spec.ECPrivateKeySpec;
import java.security.spec.ECPublicKeySpec;
import java.security.spec.EllipticCurve;

/**
 * Keys on the curve P-256 as bytes, and ECDSA. The JDK does the arithmetic. A point is the byte 04,
 * X and Y.
 */
final class P256 {
    static final int NUMBER_BYTES = 32;
    static final int POINT_BYTES = 1 + 2 * NUMBER_BYTES;
    static final byte UNCOMPRESSED = 4;

    private static final String ECDSA = "SHA256withECDSAinP1363Format"; // r and s, without DER
    private static final ECParameterSpec CURVE = curve();

    private P256() {}

    private static ECParameterSpec curve() {
        try {
            AlgorithmParameters parameters = AlgorithmParameters.getInstance("EC");
            parameters.init(new ECGenParameterSpec("secp256r1"));
            return parameters.getParameterSpec(ECParameterSpec.class);
        } catch (GeneralSecurityException missing) {
            throw new IllegalStateException("this Java runtime has no curve P-256", missing);
        }
    }

    static KeyPair newKeyPair() throws GeneralSecurityException {
        KeyPairGenerator generator = KeyPairGenerator.getInstance("EC");
        generator.initialize(CURVE);
        return generator.generateKeyPair();
    }

    /** Rejects a point that is not on the curve. The key factory of the JDK does not. */
    static PublicKey publicKey(byte[] point) throws GeneralSecurityException {
        if (point.length != POINT_BYTES || point[0] != UNCOMPRESSED) {
            throw new InvalidKeyException("not a point");
        }
        EllipticCurve curve = CURVE.getCurve();
        BigInteger prime = ((ECFieldFp) curve.getField()).getP();
        BigInteger x = number(point, 1);
        BigInteger y = number(point, 1 + NUMBER_BYTES);
        BigInteger square = x.pow(3).add(curve.getA().multiply(x)).add(curve.getB());
        if (x.max(y).compareTo(prime) >= 0 || y.pow(2).subtract(square).mod(prime).signum() != 0) {
            throw new InvalidKeyException("not on the curve");
        }
        return KeyFactory.getInstance("EC")
                .generatePublic(new ECPublicKeySpec(new ECPoint(x, y), CURVE));
    }

    /** The inverse of {@link #publicKey}. */
    static byte[] point(PublicKey key) {
        ECPoint point = ((ECPublicKey) key).getW();
        BigInteger joined =
                BigInteger.valueOf(UNCOMPRESSED).shiftLeft(8 * NUMBER_BYTES).or(point.getAffineX());
        return joined.shiftLeft(8 * NUMBER_BYTES)
                .or(point.getAffineY())
                .toByteArray(); // 04 keeps leading zeros
    }

    /**
     * Rejects a secret that does not belong to the public key. The JDK can show this only with a
     * signature.
     */
    static PrivateKey privateKey(byte[] secret, PublicKey owner) throws GeneralSecurityException {
        if (!isScalar(secret, 0)) {
            throw new InvalidKeyException("not a secret of this curve");
        }
        PrivateKey key =
                KeyFactory.getInstance("EC")
                        .generatePrivate(new ECPrivateKeySpec(number(secret, 0), CURVE));
        if (!verify(owner, new byte[0], sign(key, new byte[0]))) {
            throw new InvalidKeyException("the secret does not belong to the point");
        }
        return key;
    }

    static byte[] sign(PrivateKey key, byte[] text) throws GeneralSecurityException {
        Signature signer = Signature.getInstance(ECDSA);
        signer.initSign(key);
        signer.update(text);
        return signer.sign();
    }

    /** The program can install any security provider, so this checks the range of r and s. */
    static boolean verify(PublicKey key, byte[] text, byte[] signature)
            throws GeneralSecurityException {
        Signature verifier = Signature.getInstance(ECDSA);
        verifier.initVerify(key);
        verifier.update(text);
        return isScalar(signature, 0)
                && isScalar(signature, NUMBER_BYTES)
                && verifier.verify(signature);
    }

    private static boolean isScalar(byte[] data, int start) {
        BigInteger number = number(data, start);
        return number.signum() > 0 && number.compareTo(CURVE.getOrder()) < 0;
    }

    private static BigInteger number(byte[] data, int start) {
        return new BigInteger(1, data, start, NUMBER_BYTES);
    }
}
