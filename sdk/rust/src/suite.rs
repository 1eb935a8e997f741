//! HPKE (RFC 9180) in its base mode, with P-256, HKDF-SHA256 and AES-128-GCM. A point has 65 bytes, and a secret 32.
//!
//! Only this module needs the feature `sealed`.

pub(crate) use inner::{decrypt, encrypt, is_point, point_of};

/// Whether the feature `sealed` is on. Without it, the client reads no keys, and so it calls none
/// of the functions.
pub(crate) const IS_AVAILABLE: bool = cfg!(feature = "sealed");

#[cfg(feature = "sealed")]
mod inner {
    use hpke::aead::AesGcm128;
    use hpke::kdf::HkdfSha256;
    use hpke::kem::DhP256HkdfSha256 as P256;
    use hpke::{
        Deserializable, Kem, OpModeR, OpModeS, Serializable, single_shot_open, single_shot_seal,
    };

    const ENC_BYTES: usize = 65;

    /// Whether the bytes are a point on the curve.
    pub fn is_point(point: &[u8]) -> bool {
        <P256 as Kem>::PublicKey::from_bytes(point).is_ok()
    }

    /// The public point that belongs to a secret.
    pub fn point_of(secret: &[u8]) -> Option<Vec<u8>> {
        Some(
            P256::sk_to_pk(&Deserializable::from_bytes(secret).ok()?)
                .to_bytes()
                .to_vec(),
        )
    }

    /// `enc` and the ciphertext, with a new random key for each call.
    pub fn encrypt(point: &[u8], info: &[u8], content: &[u8]) -> Option<Vec<u8>> {
        let key = Deserializable::from_bytes(point).ok()?;
        let (enc, ciphertext) = single_shot_seal::<AesGcm128, HkdfSha256, P256>(
            &OpModeS::Base,
            &key,
            info,
            content,
            b"",
        )
        .ok()?;
        Some([&enc.to_bytes()[..], &ciphertext].concat())
    }

    /// The content, or `None` if the envelope is altered or for another key.
    pub fn decrypt(secret: &[u8], info: &[u8], envelope: &[u8]) -> Option<Vec<u8>> {
        let (enc, ciphertext) = envelope.split_at_checked(ENC_BYTES)?;
        let (key, enc) = (
            Deserializable::from_bytes(secret).ok()?,
            Deserializable::from_bytes(enc).ok()?,
        );
        single_shot_open::<AesGcm128, HkdfSha256, P256>(
            &OpModeR::Base,
            &key,
            &enc,
            info,
            ciphertext,
            b"",
        )
        .ok()
    }
}

#[cfg(not(feature = "sealed"))]
mod inner {
    pub fn is_point(_: &[u8]) -> bool {
        false
    }

    pub fn point_of(_: &[u8]) -> Option<Vec<u8>> {
        None
    }

    pub fn encrypt(_: &[u8], _: &[u8], _: &[u8]) -> Option<Vec<u8>> {
        None
    }

    pub fn decrypt(_: &[u8], _: &[u8], _: &[u8]) -> Option<Vec<u8>> {
        None
    }
}
