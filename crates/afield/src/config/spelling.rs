//! Extensions of TOML in the configuration file: keys in any letter case, and sizes with units.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// An optional value with its position in the file.
pub type Entry<T> = Option<Spanned<T>>;

/// The position of a wrong key or value, and what is wrong with it.
pub type Invalid = (std::ops::Range<usize>, String);

/// The configuration file's TOML tables whose keys are user-chosen names. Such keys are not converted to
/// lower case.
const TABLES_OF_NAMES: [&str; 1] = ["node"];

/// The smallest nonzero byte count that the configuration accepts without a unit such as `MB`.
pub const BARE_SIZE_MIN: u64 = 1024;

/// Converts the keys of a TOML table to lower case, recursively. If `holds_names` is set, the top-level keys
/// are user-chosen names and keep their case.
pub fn fold_case(table: &mut DeTable<'_>, holds_names: bool) -> Result<(), Invalid> {
    for (mut key, mut value) in std::mem::take(table) {
        if !holds_names {
            key.get_mut().to_mut().make_ascii_lowercase();
        }
        if let DeValue::Table(inner) = value.get_mut() {
            fold_case(inner, !holds_names && TABLES_OF_NAMES.contains(&&**key.get_ref()))?;
        }
        insert(table, key, value)?;
    }
    Ok(())
}

/// Inserts `value` into a TOML table under `key`. Merges tables whose names differed only in case, such as
/// `Node` in `[Node.a]` and `node` in `[node.b]`.
fn insert<'a>(
    table: &mut DeTable<'a>,
    key: Spanned<std::borrow::Cow<'a, str>>,
    value: Spanned<DeValue<'a>>,
) -> Result<(), Invalid> {
    let Some(present) = table.get_mut(&key) else {
        table.insert(key, value);
        return Ok(());
    };
    match (present.get_mut(), value.into_inner()) {
        (DeValue::Table(present), DeValue::Table(more)) => more
            .into_iter()
            .try_for_each(|(key, value)| insert(present, key, value)),
        _ => Err((key.span(), format!("`{}` is given twice", key.get_ref()))),
    }
}

/// Adds the quotes that TOML requires to lines such as `bytes_max = 8GB`. Line numbers do not change.
pub fn quote_sizes(text: &str) -> String {
    let quoted = |line: &str| {
        let (key, value) = line.split('#').next()?.split_once('=')?;
        let value = value.trim();
        let is_size = key.to_ascii_lowercase().contains("bytes")
            && value.ends_with(char::is_alphabetic)
            && afield_text::size::parse(value, 0).is_ok();
        is_size.then(|| format!("{key}= \"{value}\"\n"))
    };
    text.split_inclusive('\n')
        .map(|line| quoted(line).unwrap_or_else(|| line.to_owned()))
        .collect()
}

/// Deserializes a number of bytes, or a string with a unit.
pub fn size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Entry<u64>, D::Error> {
    let written = Spanned::<toml::Value>::deserialize(deserializer)?;
    let value = written.get_ref();
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let bytes = afield_text::size::parse(&text, BARE_SIZE_MIN).map_err(D::Error::custom)?;
    Ok(Some(Spanned::new(written.span(), bytes)))
}

/// Adds a hint to a TOML syntax error if the line contains a no-break space or a typographic quotation mark.
/// Such characters get pasted from web pages or word processors, and the line still looks valid.
pub fn name_pasted_character(text: &str, (span, message): Invalid) -> Invalid {
    let start = text
        .get(..span.start)
        .and_then(|before| before.rfind('\n'))
        .map_or(0, |end| end + 1);
    let line = text[start..].split(['\n', '#']).next().unwrap_or_default();
    let what = if line.contains(['\u{a0}', '\u{202f}']) {
        "a no-break space"
    } else if line.contains(['“', '”', '„', '‘', '’']) {
        "a typographic quotation mark"
    } else {
        return (span, message);
    };
    (
        span,
        format!("the line contains {what}; replace it with a plain one ({message})"),
    )
}
