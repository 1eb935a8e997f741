//! Text files as editors and shells save them. No IO.

/// The text of a file in UTF-8, or in UTF-16 with a byte-order mark, as PowerShell writes it. The
/// mark is no part of the text. `None` for other content.
pub(crate) fn decode_text(data: Vec<u8>) -> Option<String> {
    // A shell can append a line break of one byte to a file in UTF-16.
    let whole_units = &data[..data.len() - data.len() % 2];
    match whole_units {
        [0xff, 0xfe, text @ ..] => String::from_utf16le(text).ok(),
        [0xfe, 0xff, text @ ..] => String::from_utf16be(text).ok(),
        _ => String::from_utf8(data)
            .ok()
            .map(|text| without_bom(&text).into()),
    }
}

pub(crate) fn without_bom(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}
