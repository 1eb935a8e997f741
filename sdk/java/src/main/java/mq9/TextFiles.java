package mq9;

import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;
import java.nio.charset.Charset;
import java.nio.charset.StandardCharsets;

/** Text files as editors and shells save them. No IO. */
final class TextFiles {
    static final String ADVICE = "save the file as UTF-8";

    private TextFiles() {}

    /**
     * The text of a file in UTF-8, or in UTF-16 with a byte-order mark, as PowerShell writes it.
     * Marks are no part of the text. Returns null for other content.
     */
    static String decode(byte[] data) {
        char mark = data.length < 2 ? 0 : ByteBuffer.wrap(data).getChar();
        boolean isUtf16 = mark == 0xFEFF || mark == 0xFFFE;
        Charset encoding = isUtf16 ? StandardCharsets.UTF_16 : StandardCharsets.UTF_8;
        try {
            return encoding.newDecoder()
                    .decode(ByteBuffer.wrap(data))
                    .toString()
                    .replace("\uFEFF", "");
        } catch (CharacterCodingException other) {
            return null;
        }
    }
}
