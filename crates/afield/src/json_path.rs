//! Paths in JSON output, whose strings must be UTF-8.

use std::path::Path;

use serde_json::Value;

/// Sets the field `key` of an object. For a path that is not UTF-8, also sets `KEY_bytes`.
pub fn insert(object: &mut Value, key: &str, path: &Path) {
    object[key] = path.to_string_lossy().into();
    if path.to_str().is_none() {
        object[format!("{key}_bytes")] = path.as_os_str().as_encoded_bytes().into();
    }
}
