using System.Numerics;
using System.Security.Cryptography;

namespace Mq9.Nats;

/// <summary>Ed25519 signatures (RFC 8032, section 5.1), which nkeys need and .NET 10 does not have. It only signs.</summary>
/// <remarks>No branch and no index depends on a secret, so the time of a signature says nothing about the key.</remarks>
internal sealed class Ed25519
{
    private static readonly BigInteger Prime = BigInteger.Pow(2, 255) - 19;
    private static readonly Residues Field = new(Prime);
    private static readonly Residues Scalars = new(
        BigInteger.Pow(2, 252) + Number("27742317777372353535851937790883648493")
    );
    private static readonly uint[] TwiceD = Field.From(
        2 * (Prime - 121665) * BigInteger.ModPow(121666, Prime - 2, Prime) % Prime
    );
    private static readonly Point Neutral = Point.At(0, 1);
    private static readonly Point Base = Point.At(
        Number("15112221349535400772501151409588531511454012693041857206046113283949847762202"),
        Number("46316835694926478169428394003475163141307993866256225615783033603165251855960")
    );

    private readonly byte[] _scalar;
    private readonly byte[] _prefix;

    public Ed25519(byte[] seed)
    {
        var digest = SHA512.HashData(seed);
        (_scalar, _prefix) = (digest[..32], digest[32..]);
        _scalar[0] &= 0b1111_1000;
        _scalar[31] = (byte)((_scalar[31] & 0b0111_1111) | 0b0100_0000);
        PublicKey = TimesBase(_scalar);
    }

    public byte[] PublicKey { get; }

    public byte[] Sign(byte[] message)
    {
        var nonce = Scalars.FromWide(SHA512.HashData([.. _prefix, .. message]));
        var commitment = TimesBase(Scalars.ToBytes(nonce));
        var challenge = Scalars.FromWide(
            SHA512.HashData([.. commitment, .. PublicKey, .. message])
        );
        return
        [
            .. commitment,
            .. Scalars.ToBytes(
                Scalars.Add(nonce, Scalars.Multiply(challenge, Scalars.From(_scalar)))
            ),
        ];
    }

    private static BigInteger Number(string digits) =>
        BigInteger.Parse(digits, System.Globalization.CultureInfo.InvariantCulture);

    /// <summary>The encoded product of a scalar and the base point.</summary>
    private static byte[] TimesBase(byte[] scalar)
    {
        var sum = Neutral;
        for (var bit = 255; bit >= 0; bit--)
        {
            sum = sum.Plus(sum);
            sum = Point.Select(0 - (uint)((scalar[bit / 8] >> (bit % 8)) & 1), sum.Plus(Base), sum);
        }
        var inverse = Field.Power(sum.Z, Prime - 2);
        var encoded = Field.ToBytes(Field.Multiply(sum.Y, inverse));
        encoded[31] |= (byte)(Field.ToBytes(Field.Multiply(sum.X, inverse))[0] << 7);
        return encoded;
    }

    /// <summary>A point of the curve in extended coordinates.</summary>
    private sealed record Point(uint[] X, uint[] Y, uint[] Z, uint[] T)
    {
        public static Point At(BigInteger x, BigInteger y) =>
            new(Field.From(x), Field.From(y), Field.From(1), Field.From(x * y % Prime));

        public static Point Select(uint mask, Point one, Point other) =>
            new(
                Residues.Select(mask, one.X, other.X),
                Residues.Select(mask, one.Y, other.Y),
                Residues.Select(mask, one.Z, other.Z),
                Residues.Select(mask, one.T, other.T)
            );

        /// <summary>The formulas of section 5.1.4, with their letters. They are also correct for two equal points.</summary>
        public Point Plus(Point other)
        {
            var a = Field.Multiply(Field.Subtract(Y, X), Field.Subtract(other.Y, other.X));
            var b = Field.Multiply(Field.Add(Y, X), Field.Add(other.Y, other.X));
            var c = Field.Multiply(Field.Multiply(T, TwiceD), other.T);
            var d = Field.Multiply(Field.Add(Z, Z), other.Z);
            var (e, f, g, h) = (
                Field.Subtract(b, a),
                Field.Subtract(d, c),
                Field.Add(d, c),
                Field.Add(b, a)
            );
            return new(
                Field.Multiply(e, f),
                Field.Multiply(g, h),
                Field.Multiply(f, g),
                Field.Multiply(e, h)
            );
        }
    }
}
