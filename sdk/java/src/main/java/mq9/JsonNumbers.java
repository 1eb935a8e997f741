package mq9;

import com.google.gson.JsonParseException;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.math.MathContext;
import java.math.RoundingMode;
import java.util.Locale;
import java.util.Set;

/** Chooses the class for a number of JSON whose type the program has not declared. No IO. */
final class JsonNumbers {
    /** A system property with the effect of MQ9_EXACT_NUMBERS=1. */
    static final String EXACT_NUMBERS = "mq9.exactNumbers";

    private static final Set<String> ENABLING = Set.of("1", "true", "yes", "on");

    static final int DIGITS_MAX = 1000; // parsing a longer number takes much time
    private static final int LONG_DIGITS = 18; // a long can hold every integer of this length
    private static final int DOUBLE_DIGITS = 17; // they identify every double

    private JsonNumbers() {}

    /** A Long, a BigInteger, or else the nearest Double. */
    static Number rounded(String text) {
        if (text.length() < DIGITS_MAX && Wire.isDigits(text, text.startsWith("-") ? 1 : 0)) {
            if (text.length() <= LONG_DIGITS) {
                return Long.valueOf(text);
            }
            BigInteger whole = new BigInteger(text);
            return whole.bitLength() < Long.SIZE ? (Number) whole.longValue() : whole;
        }
        double number = Double.parseDouble(text);
        if (Double.isInfinite(number)) {
            throw new JsonParseException("the number is too large: " + text);
        }
        return number;
    }

    /** A number with the digits and the scale of the text, for a later conversion to a type. */
    static Number exact(String text) {
        Number number = rounded(text);
        boolean isChanged = number instanceof Double && !number.toString().equals(text);
        return isChanged ? new BigDecimal(text) : number;
    }

    /** Whether the program prefers a BigDecimal, or an error, to a float that changes a number. */
    static boolean mustBeExact() {
        String given = Environment.variable("MQ9_EXACT_NUMBERS", "").toLowerCase(Locale.ROOT);
        return Boolean.getBoolean(EXACT_NUMBERS) || ENABLING.contains(given);
    }

    /** What a program gets for an exact number. Only on request can it be a BigDecimal. */
    static Number plain(Number exact) {
        if (exact instanceof BigDecimal decimal && (!mustBeExact() || fitsDouble(decimal))) {
            return decimal.doubleValue();
        }
        return exact;
    }

    /** Whether the nearest double prints these digits, in Java or in another language. */
    static boolean fitsDouble(BigDecimal decimal) {
        double nearest = decimal.doubleValue();
        if (BigDecimal.valueOf(nearest).compareTo(decimal) == 0) {
            return true;
        }
        int digits = decimal.stripTrailingZeros().precision();
        return digits <= DOUBLE_DIGITS && roundsTo(nearest, decimal);
    }

    /** Whether a float has the value of a decimal, if it is printed with as many digits. */
    static boolean roundsTo(double nearest, BigDecimal decimal) {
        int digits = decimal.stripTrailingZeros().precision();
        MathContext printing = new MathContext(digits, RoundingMode.HALF_EVEN);
        return new BigDecimal(nearest, printing).compareTo(decimal) == 0;
    }
}
