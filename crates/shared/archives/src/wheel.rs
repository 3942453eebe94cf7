//! Matches an installed Python distribution with the file names of wheels.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// An installed distribution's record of the wheel from which it has come.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Wheel {
    pub name: String,
    pub version: String,
    /// The `Tag` lines of its `WHEEL` file, such as `py3-none-any`.
    pub tags: Vec<String>,
}

impl Wheel {
    /// Returns the index of the best of the wheels with these file names or URLs.
    ///
    /// Some publishers rename a wheel for another platform tag, and leave its `WHEEL` as it was. So a wheel for the same Python, C library
    /// and architecture does too, if none has the same tags. A wrong choice costs only the download.
    pub fn choose<'a>(&self, addresses: impl IntoIterator<Item = &'a str>) -> Option<usize> {
        let installed: BTreeSet<_> = self.tags.iter().flat_map(|tag| expand(tag)).collect();
        let families: BTreeSet<_> = installed.iter().map(family).collect();
        let rank = |address: &str| {
            let file = address.split(['#', '?']).next()?.rsplit('/').next()?;
            let file = file.replace("%2B", "+").replace("%2b", "+");
            let (name, rest) = file.strip_suffix(".whl")?.split_once('-')?;
            let (version, rest) = rest.split_once('-')?;
            if normalized_name(name) != normalized_name(&self.name) || version != self.version {
                return None;
            }

            // A build number may precede the tags.
            let tag = match rest.starts_with(|first: char| first.is_ascii_digit()) {
                true => rest.split_once('-')?.1,
                false => rest,
            };
            let tags: BTreeSet<_> = expand(tag).into_iter().collect();
            let is_related = tags.iter().any(|tag| families.contains(&family(tag)));
            is_related.then(|| (tags == installed, !tags.is_disjoint(&installed)))
        };

        let ranked = addresses.into_iter().enumerate();
        let ranked = ranked.filter_map(|(index, address)| Some((rank(address)?, index)));
        ranked.max().map(|(_, index)| index)
    }
}

/// The Python, ABI and platform of a tag.
type Tag<'a> = [&'a str; 3];

/// Limits the product of a hostile tag's parts.
const ALTERNATIVES_MAX: usize = 8;

/// Expands a compressed tag, such as `py2.py3-none-any`.
fn expand(tag: &str) -> Vec<Tag<'_>> {
    let [pythons, abis, platforms] = tag.split('-').collect::<Vec<_>>()[..] else {
        return Vec::new();
    };

    let mut tags = Vec::new();
    for python in pythons.split('.').take(ALTERNATIVES_MAX) {
        for abi in abis.split('.').take(ALTERNATIVES_MAX) {
            let platforms = platforms.split('.').take(ALTERNATIVES_MAX);
            tags.extend(platforms.map(|platform| [python, abi, platform]));
        }
    }
    tags
}

/// Returns a tag whose platform is that of a plain Linux build, if it was one for some version of glibc.
fn family(&[python, abi, platform]: &Tag<'_>) -> [String; 3] {
    let platform = match platform.strip_prefix("manylinux") {
        Some(rest) => {
            let architecture = rest.trim_start_matches(|next: char| next.is_ascii_digit() || next == '_');
            format!("linux_{architecture}")
        }
        None => platform.to_owned(),
    };
    [python.to_owned(), abi.to_owned(), platform]
}

/// Returns a distribution's name as package indexes spell it: in lower case, with single hyphens between its words.
pub fn normalized_name(name: &str) -> String {
    let words = name.split(|next: char| !next.is_ascii_alphanumeric());
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    words.join("-").to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wheel_with_the_installed_tags_is_preferred_to_a_renamed_one() {
        let files = [
            "https://host/a/Big_Lib-2.1%2Bcpu-cp312-cp312-manylinux_2_17_x86_64.manylinux2014_x86_64.whl#sha256=00",
            "big_lib-2.1+cpu-1-cp312-cp312-manylinux_2_28_x86_64.whl",
            "big_lib-2.1+cpu-cp312-cp312-musllinux_1_2_x86_64.whl",
            "big_lib-2.1+cpu-cp312-cp312-manylinux_2_28_aarch64.whl",
            "big_lib-2.2-py2.py3-none-any.whl",
            "big_lib-2.1+cpu.tar.gz",
        ];
        let chosen = |version: &str, tags: &[&str]| {
            let wheel = Wheel {
                name: "big.lib".into(),
                version: version.into(),
                tags: tags.iter().map(ToString::to_string).collect(),
            };
            wheel.choose(files)
        };

        let old = [
            "cp312-cp312-manylinux2014_x86_64",
            "cp312-cp312-manylinux_2_17_x86_64",
        ];
        assert_eq!(chosen("2.1+cpu", &old), Some(0));
        assert_eq!(chosen("2.1+cpu", &old[..1]), Some(0));
        assert_eq!(chosen("2.1+cpu", &["cp312-cp312-linux_x86_64"]), Some(1));
        assert_eq!(chosen("2.1+cpu", &["cp312-cp312-musllinux_1_2_x86_64"]), Some(2));
        assert_eq!(chosen("2.2", &["py2-none-any", "py3-none-any"]), Some(4));
        assert_eq!(chosen("2.1+cpu", &["cp313-cp313-linux_x86_64"]), None);
        assert_eq!(chosen("2.1", &old), None);
        assert_eq!(chosen("2.2", &["", "--", "a-b-c-d"]), None);
    }
}
