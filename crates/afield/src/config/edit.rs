//! Adds, changes and removes `[node.NAME]` tables in the configuration file. All other lines keep their bytes.
//!
//! `toml_edit` cannot take the place of this module: it rejects a size without quotes, tells `[Node.a]` from `[node.a]`, and
//! may reorder dotted keys.

use std::ops::Range;
use std::path::Path;

use afield_link::secure::files::{self, FileError, OthersAccess};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::access::Key;
use super::spelling::{self, quote_sizes};
use super::{ConfigError, file};

/// Replaces the text of the file at `path` with what `edit` makes of it, and returns whether that differs.
fn change(path: &Path, edit: impl FnOnce(&str) -> Result<String, ConfigError>) -> Result<bool, ConfigError> {
    files::change_with(path, OthersAccess::Anything, |text| {
        let new = edit(text)?;
        let differs = new != text;
        Ok((new, differs))
    })
}

/// Adds the node `name` to the configuration file at `path`.
pub fn add_node(path: &Path, name: &str, keys: &[Key]) -> Result<(), ConfigError> {
    change(path, |text| with_node(path, text, name, keys)).map(drop)
}

/// Removes the node `name` from the configuration file, and returns whether the file changed. With
/// `with_default`, also removes the `on` key if that key makes this node the default.
pub fn remove_node(path: &Path, name: &str, with_default: bool) -> Result<bool, ConfigError> {
    change(path, |text| without_node(path, text, name, with_default))
}

/// Makes `name` the node for jobs without `--on`.
pub fn set_default(path: &Path, name: &str) -> Result<(), ConfigError> {
    change(path, |text| with_default(path, text, name)).map(drop)
}

fn with_default(path: &Path, text: &str, name: &str) -> Result<String, ConfigError> {
    let value = toml::Value::from(name);
    let source = quote_sizes(text);
    let Some(old) = file::parse(path, &source)?.on else {
        return Ok(format!("on = {value}\n{text}"));
    };

    // Quoting a size above the key would have shifted it.
    match text.strip_prefix(&source[..old.span().end]) {
        Some(rest) => Ok(format!("{}{value}{rest}", &source[..old.span().start])),
        None => Err(refusal(
            path,
            format!("cannot change the default node: set `on` to {value} with an editor"),
        )),
    }
}

/// Adds each value to the list of that key in the table of the restricted node `name`.
pub fn extend_lists(path: &Path, name: &str, additions: &[Key]) -> Result<(), ConfigError> {
    let add = |text: String, (key, value): &Key| with_item(path, &text, name, key, value);
    change(path, |text| additions.iter().try_fold(text.to_owned(), add)).map(drop)
}

fn with_item(path: &Path, text: &str, name: &str, key: &str, value: &str) -> Result<String, ConfigError> {
    let value = toml::Value::from(value);
    let source = quote_sizes(text);
    let edit = |node: &DeTable<'_>| match node.get(key) {
        Some(single) if !single.get_ref().is_array() => {
            Some((single.span(), format!("[{}, {value}]", &source[single.span()])))
        }
        Some(list) => Some(match list.get_ref().as_array().and_then(|items| items.last()) {
            Some(last) => (last.span().end..last.span().end, format!(", {value}")),
            None => (list.span().start + 1..list.span().start + 1, value.to_string()),
        }),
        None => new_key(&source, node, &["restrict"], key, &format!("[{value}]")),
    };

    let is_restricted = |new: &String| {
        file::parse(path, &quote_sizes(new)).is_ok_and(|file| file.restricted.contains_key(name))
    };
    let why = format!("cannot change node `{name}`: add {value} to its `{key}` with an editor");
    let new = edit_node(text, &source, name, edit).filter(is_restricted);
    new.ok_or_else(|| refusal(path, why))
}

/// Sets keys in the tables of the named nodes, all or none. `address` and `command` replace each other.
pub fn set_keys(path: &Path, changes: &[(&str, Key)]) -> Result<(), ConfigError> {
    let set = |text: String, (node, (key, value)): &(&str, Key)| with_value(path, &text, node, key, value);
    change(path, |text| changes.iter().try_fold(text.to_owned(), set)).map(drop)
}

fn with_value(path: &Path, text: &str, name: &str, key: &str, value: &str) -> Result<String, ConfigError> {
    const ACCESS: [&str; 2] = ["address", "command"];
    let source = quote_sizes(text);
    let edit = |node: &DeTable<'_>| {
        let is_access = ACCESS.contains(&key);
        let replaced = if is_access { &ACCESS[..] } else { &[key] };
        match replaced.iter().find_map(|old| node.get_key_value(*old)) {
            Some((old, old_value)) => {
                Some((old.span().start..old_value.span().end, format!("{key} = {value}")))
            }
            None => new_key(&source, node, &ACCESS, key, value),
        }
    };

    let failed = format!("cannot change node `{name}`");
    let why = format!("{failed}: set its `{key}` to {value} with an editor");
    let new = edit_node(text, &source, name, edit).ok_or_else(|| refusal(path, why))?;
    validated(path, new, &failed)
}

/// Returns the `new` text if it is a valid configuration. Otherwise the message begins with `failed`.
fn validated(path: &Path, new: String, failed: &str) -> Result<String, ConfigError> {
    match file::parse(path, &quote_sizes(&new)) {
        Err(ConfigError::File { message, .. }) => Err(refusal(path, format!("{failed}: {message}"))),
        parsed => parsed.map(|_| new),
    }
}

/// A range of the text with quoted sizes, and its replacement.
type Edit = (Range<usize>, String);

fn line_start(text: &str, offset: usize) -> usize {
    text[..offset].rfind('\n').map_or(0, |end| end + 1)
}

/// Inserts a key before the first of `neighbors` that `node` has. It is written like that one: in an inline table,
/// or with the same dotted prefix.
fn new_key(source: &str, node: &DeTable<'_>, neighbors: &[&str], key: &str, value: &str) -> Option<Edit> {
    let (neighbor, _) = neighbors
        .iter()
        .find_map(|neighbor| node.get_key_value(*neighbor))?;
    let start = neighbor.span().start;
    let prefix = &source[line_start(source, start)..start];
    let newline = if source.contains("\r\n") { "\r\n" } else { "\n" };
    let insertion = match prefix.contains('{') {
        true => format!("{key} = {value}, "),
        false => format!("{key} = {value}{newline}{prefix}"),
    };
    Some((start..start, insertion))
}

/// Applies an edit of the table of node `name` in `source` to `text`, in which the lines with sizes are shorter.
fn edit_node(
    text: &str,
    source: &str,
    name: &str,
    edit: impl Fn(&DeTable<'_>) -> Option<Edit>,
) -> Option<String> {
    let root = spelling::table(source).ok()?;
    let (range, replacement) = edit(root.get("node")?.get_ref().get(name)?.get_ref().as_table()?)?;
    let in_text = |offset: usize| {
        let earlier_lines = text
            .split_inclusive('\n')
            .take(source[..offset].matches('\n').count());
        earlier_lines.map(str::len).sum::<usize>() + offset - line_start(source, offset)
    };
    let (before, after) = (text.get(..in_text(range.start))?, text.get(in_text(range.end)..)?);
    Some(format!("{before}{replacement}{after}"))
}

fn with_node(path: &Path, text: &str, name: &str, keys: &[Key]) -> Result<String, ConfigError> {
    let separator = match text.chars().last() {
        None => "",
        Some('\n') => "\n",
        Some(_) => "\n\n",
    };
    let mut new = format!("{text}{separator}[node.{}]\n", file::key_text(name));
    new.extend(keys.iter().map(|(key, value)| format!("{key} = {value}\n")));
    validated(path, new, &format!("cannot add node `{name}`"))
}

fn without_node(path: &Path, text: &str, name: &str, with_default: bool) -> Result<String, ConfigError> {
    let why = format!("node `{name}` shares a line with other settings: remove it with an editor");
    let by_hand = || refusal(path, why.clone());
    let source = quote_sizes(text);
    let mut expected = file::parse(path, &source)?.nodes;
    expected.remove(name);
    let root = spelling::table(&source).map_err(|_| by_hand())?;
    let mut spans = Vec::new();
    if let Some(node) = root.get("node").and_then(|nodes| nodes.get_ref().get(name)) {
        collect_spans(node, &mut spans);
    }
    let default = root
        .get("on")
        .filter(|on| with_default && on.get_ref().as_str() == Some(name));
    spans.extend(default.map(Spanned::span));
    let mut kept: Vec<&str> = Vec::new();
    let mut start = 0;
    for (line, parsed) in text.split_inclusive('\n').zip(source.split_inclusive('\n')) {
        let end = start + parsed.len();
        if !spans.iter().any(|span| span.start < end && start < span.end) {
            kept.push(line);
        } else if line.starts_with('[') {
            kept.pop_if(|separator| *separator == "\n");
        }
        start = end;
    }
    let new = kept.concat();
    match file::parse(path, &quote_sizes(&new)) {
        Ok(file) if file.nodes.keys().eq(expected.keys()) => Ok(new),
        _ => Err(by_hand()),
    }
}

fn collect_spans(value: &Spanned<DeValue<'_>>, spans: &mut Vec<Range<usize>>) {
    spans.push(value.span());
    for (_, inner) in value.get_ref().as_table().into_iter().flatten() {
        collect_spans(inner, spans);
    }
}

fn refusal(path: &Path, why: String) -> ConfigError {
    FileError::Content {
        path: path.to_owned(),
        why,
    }
    .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [&str; 3] = [
        "",
        "ON = 'a' # default\n[Contents]\nBytes_Max = 1.5g # disk\n\n[Node.a]\ncommand = [\n 'sh',\n]\n# the end\n",
        "node.a.address = 'a:1'\nnode.b = { address = 'b:1' }\n\n",
    ];

    #[test]
    fn removing_a_node_undoes_adding_it_to_any_file() {
        let (path, keys) = (Path::new("c"), [("address", "'ssh://x'".to_owned())]);
        assert!(
            FILES
                .iter()
                .all(|text| with_node(path, text, "New.1", &keys).is_ok())
        );
        afield_fuzz::run(&FILES.map(|text| text.as_bytes().to_vec()), |_, bytes| {
            let text = afield_text::file::decode(bytes) + "\n";
            if let Ok(added) = with_node(path, &text, "New.1", &keys) {
                assert_eq!(without_node(path, &added, "New.1", true).unwrap(), text);
            }
        });
    }

    #[test]
    fn a_path_is_added_to_any_restricted_node() {
        let files = [
            "[contents]\nbytes_max = 1g\n[Node.a]\naddress = 'a:1'\n  Restrict = true # lab\n",
            "node.a.address = 'a:1'\r\nnode.a.restrict = true",
            "node.a = { address = 'a:1', restrict = true }",
            "[node.a]\naddress = 'a:1'\nrestrict = true\nread = []",
            "[node.a]\naddress = 'a:1'\nrestrict = True\nread = '/x' # sdk",
            "[node.a]\naddress = 'a:1'\nrestrict = true\nREAD = [\n '/x', # sdk\n]",
        ];
        let path = Path::new("c");
        let add = |text: &str| with_item(path, text, "a", "read", "/it's");
        assert!(files.iter().all(|text| add(text).is_ok()));

        afield_fuzz::run(&files.map(|text| text.as_bytes().to_vec()), |_, bytes| {
            if let Ok(new) = add(&afield_text::file::decode(bytes)) {
                let file = file::parse(path, &quote_sizes(&new)).unwrap();
                assert_eq!(file.restricted["a"].read.last().unwrap().0, Path::new("/it's"));
            }
        });
    }

    #[test]
    fn keys_are_set_in_any_node() {
        let set = |text: &str, key, value| with_value(Path::new("c"), text, "a", key, value);
        assert_eq!(
            set(FILES[1], "address", "'b:1'").unwrap(),
            FILES[1].replace("command = [\n 'sh',\n]", "address = 'b:1'")
        );
        assert_eq!(
            set(FILES[2], "restrict", "true").unwrap(),
            format!("node.a.restrict = true\n{}", FILES[2])
        );
        assert_eq!(
            set("node.a = { command = ['sh'], Count = 2 } # lab", "count", "3").unwrap(),
            "node.a = { command = ['sh'], count = 3 } # lab"
        );
        assert!(
            set(FILES[2], "count", "3")
                .unwrap_err()
                .to_string()
                .contains("`command`")
        );

        afield_fuzz::run(&FILES.map(|text| text.as_bytes().to_vec()), |_, bytes| {
            if let Ok(new) = set(&afield_text::file::decode(bytes), "restrict", "true") {
                let file = file::parse(Path::new("c"), &quote_sizes(&new)).unwrap();
                assert!(file.restricted.contains_key("a"));
            }
        });
    }

    #[test]
    fn the_default_is_added_or_replaced() {
        let set = |text| with_default(Path::new("c"), text, "b").unwrap();
        assert_eq!(set(FILES[1]), FILES[1].replace("'a'", "\"b\""));
        assert_eq!(set(FILES[2]), format!("on = \"b\"\n{}", FILES[2]));
    }

    #[test]
    fn handwritten_nodes_are_removed() {
        let without = |text| without_node(Path::new("c"), text, "a", true);
        assert_eq!(
            without(FILES[1]).unwrap(),
            "[Contents]\nBytes_Max = 1.5g # disk\n# the end\n"
        );
        assert_eq!(without(FILES[2]).unwrap(), "node.b = { address = 'b:1' }\n\n");
        assert!(without("node = { a.address = 'a:1', b.address = 'b:1' }").is_err());
    }
}
