//! Extensions of TOML in afield's files: keys and booleans in any letter case, one value for a list, and sizes with units.

use std::ops::Range;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// An optional value with its position in the file.
pub type Entry<T> = Option<Spanned<T>>;

/// The position of a wrong key or value, and what is wrong with it.
pub type Invalid = (Range<usize>, String);

/// The configuration file's TOML tables whose keys are user-chosen names. Such keys are not converted to
/// lower case.
const TABLES_OF_NAMES: [&str; 1] = ["node"];

/// The smallest nonzero byte count that the configuration accepts without a unit such as `MB`.
pub const BARE_SIZE_MIN: u64 = 1024;

/// Parses `text`, and converts its keys to lower case.
pub fn table(text: &str) -> Result<DeTable<'_>, Invalid> {
    let (table, errors) = DeTable::parse_recoverable(text);
    for (span, message) in errors.iter().map(invalid) {
        let word = text.get(span.clone()).unwrap_or_default().to_ascii_lowercase();
        match &*word {
            // The parser complains of `True`, but has read it.
            "true" | "false" if message.starts_with("invalid boolean") => {}
            _ if message == "duplicate key" => return Err(given_twice(span, &word)),
            _ => return Err(name_pasted_character(text, (span, message))),
        }
    }

    let mut table = table.into_inner();
    fold_case(&mut table, false).map(|()| table)
}

fn invalid(error: &toml::de::Error) -> Invalid {
    let message = error.message().trim_end().replace('\n', ", ");
    (error.span().unwrap_or_default(), message)
}

fn given_twice(span: Range<usize>, key: &str) -> Invalid {
    let remedy = "keep one of them, and merge their lists or tables into it";
    (span, format!("`{key}` is given twice: {remedy}"))
}

/// Deserializes `table`, and takes a single value for a list of one.
///
/// Only the type knows which keys have lists, so each such value is found by the error that it causes.
pub fn deserialize<T: DeserializeOwned>(table: &mut DeTable<'_>) -> Result<T, Invalid> {
    loop {
        let deserializer = toml::de::Deserializer::from(Spanned::new(0..0, table.clone()));
        let (span, message) = match T::deserialize(deserializer) {
            Ok(parsed) => return Ok(parsed),
            Err(error) => invalid(&error),
        };
        let single = single_value_at(table, &span).filter(|_| message.ends_with("expected a sequence"));
        let Some(single) = single else {
            return Err((span, message));
        };

        // As one path, `hide = "~/a, ~/b"` would hide nothing.
        if let Some(text) = single.as_str().filter(|text| text.contains([',', ' '])) {
            let words = text.split([',', ' ']).filter(|word| !word.is_empty());
            let [several, one] = [words.collect(), vec![text]].map(toml::Value::from);
            return Err((
                span,
                format!("write a list: {several}, or {one} if that is one value"),
            ));
        }
        *single = DeValue::Array([Spanned::new(span, single.clone())].into_iter().collect());
    }
}

/// Finds the value at `span`, unless it is a list or a table.
fn single_value_at<'t, 'a>(table: &'t mut DeTable<'a>, span: &Range<usize>) -> Option<&'t mut DeValue<'a>> {
    table
        .iter_mut()
        .find_map(|(_, value)| match (value.span(), value.get_mut()) {
            (_, DeValue::Table(inner)) => single_value_at(inner, span),
            (_, DeValue::Array(_)) => None,
            (place, single) => (place == *span).then_some(single),
        })
}

/// Converts the keys of a TOML table to lower case, recursively. If `holds_names` is set, the top-level keys
/// are user-chosen names and keep their case.
fn fold_case(table: &mut DeTable<'_>, holds_names: bool) -> Result<(), Invalid> {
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
    // Keys come in alphabetical order, but the message belongs to the later line.
    let spans = table
        .get(&key)
        .map(Spanned::span)
        .into_iter()
        .chain([value.span()]);
    let later = spans.max_by_key(|span| span.start).unwrap_or_default();
    let Some(present) = table.get_mut(&key) else {
        table.insert(key, value);
        return Ok(());
    };
    match (present.get_mut(), value.into_inner()) {
        (DeValue::Table(present), DeValue::Table(more)) => more
            .into_iter()
            .try_for_each(|(key, value)| insert(present, key, value)),
        _ => Err(given_twice(later, key.get_ref())),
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
fn name_pasted_character(text: &str, (span, message): Invalid) -> Invalid {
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
