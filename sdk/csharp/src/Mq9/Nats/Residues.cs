using System.Buffers.Binary;
using System.Numerics;

namespace Mq9.Nats;

/// <summary>Arithmetic modulo an odd number below 2^255, in a time that does not depend on the values.</summary>
/// <remarks>
/// The time of <see cref="BigInteger"/> depends on them, so it is used only for constants. A residue is eight words, the lowest
/// first, in Montgomery form: multiplied by R = 2^256. Bytes also begin with the lowest one.
/// </remarks>
internal sealed class Residues(BigInteger modulus)
{
    private const int Words = 8;

    private readonly uint[] _modulus = ToWords(modulus);
    private readonly uint[] _rSquared = ToWords(BigInteger.ModPow(2, 512, modulus));

    // -1 / modulus, modulo 2^32, by Euler's theorem.
    private readonly uint _factor = 0 - (uint)BigInteger.ModPow(modulus, (1L << 31) - 1, 1L << 32);

    /// <summary>The first value if all bits of the mask are set, and the second one if none is.</summary>
    public static uint[] Select(uint mask, uint[] one, uint[] other)
    {
        var result = new uint[Words];
        for (var index = 0; index < Words; index++)
        {
            result[index] = (one[index] & mask) | (other[index] & ~mask);
        }
        return result;
    }

    public uint[] From(BigInteger constant) => Multiply(ToWords(constant), _rSquared);

    /// <summary>The residue of 32 bytes.</summary>
    public uint[] From(byte[] number) => Multiply(ToWords(number), _rSquared);

    /// <summary>The residue of 64 bytes.</summary>
    public uint[] FromWide(byte[] number) =>
        Add(From(number[..32]), Multiply(From(number[32..]), _rSquared));

    public byte[] ToBytes(uint[] residue)
    {
        var (words, bytes) = (Multiply(residue, ToWords(1)), new byte[4 * Words]);
        for (var index = 0; index < Words; index++)
        {
            BinaryPrimitives.WriteUInt32LittleEndian(bytes.AsSpan(4 * index), words[index]);
        }
        return bytes;
    }

    public uint[] Add(uint[] one, uint[] other) => Reduce(Combine(one, other, 1, out _));

    public uint[] Subtract(uint[] one, uint[] other) =>
        Reduce(Combine(Combine(one, _modulus, 1, out _), other, -1, out _));

    /// <summary>Montgomery multiplication. The first factor may be any eight words.</summary>
    public uint[] Multiply(uint[] one, uint[] other)
    {
        var sum = new uint[2 * Words + 1];
        for (var index = 0; index < Words; index++)
        {
            AddProduct(sum.AsSpan(index), other, one[index]);
            AddProduct(sum.AsSpan(index), _modulus, sum[index] * _factor); // makes this word 0
        }
        return Reduce(sum[Words..^1]);
    }

    /// <summary>The exponent is no secret.</summary>
    public uint[] Power(uint[] residue, BigInteger exponent)
    {
        var result = From(1);
        for (; !exponent.IsZero; exponent >>= 1, residue = Multiply(residue, residue))
        {
            result = exponent.IsEven ? result : Multiply(result, residue);
        }
        return result;
    }

    private static void AddProduct(Span<uint> sum, uint[] words, uint factor)
    {
        ulong carry = 0;
        for (var index = 0; index < sum.Length; index++, carry >>= 32)
        {
            carry += sum[index] + (index < Words ? (ulong)words[index] * factor : 0);
            sum[index] = (uint)carry;
        }
    }

    /// <summary>The sum or the difference. All bits of the mask are set if it is negative.</summary>
    private static uint[] Combine(uint[] one, uint[] other, long sign, out uint negativeMask)
    {
        var (result, carry) = (new uint[Words], 0L);
        for (var index = 0; index < Words; index++, carry >>= 32)
        {
            carry += one[index] + (sign * other[index]);
            result[index] = (uint)carry;
        }
        negativeMask = (uint)carry;
        return result;
    }

    /// <summary>The residue of a number below twice the modulus.</summary>
    private uint[] Reduce(uint[] number)
    {
        var difference = Combine(number, _modulus, -1, out var negativeMask);
        return Select(negativeMask, number, difference);
    }

    private static uint[] ToWords(BigInteger constant) =>
        [
            .. Enumerable
                .Range(0, Words)
                .Select(index => (uint)((constant >> (32 * index)) & uint.MaxValue)),
        ];

    private static uint[] ToWords(byte[] number) =>
        [
            .. Enumerable
                .Range(0, Words)
                .Select(index => BinaryPrimitives.ReadUInt32LittleEndian(number.AsSpan(4 * index))),
        ];
}
