//! The rules of `calls.txt`.

use std::collections::HashMap;

use afield_e2e::Random;

/// Returns the lines of a file in this directory, without comments. It is read at run time, so an edit needs no build.
pub fn lines_of(name: &str) -> Vec<String> {
    let path = format!("{}/tests/calls/generated/{name}", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(path).expect("the file is in the checkout");
    let lines = text
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(str::to_owned).collect()
}

pub struct Grammar(HashMap<String, Vec<String>>);

impl Grammar {
    pub fn load(file: &str) -> Self {
        let text = lines_of(file).join("\n").replace("\n ", "|");
        let rules = text.lines().map(|line| {
            let (name, alternatives) = line.split_once(':').expect("a rule has a name");
            (
                name.to_owned(),
                alternatives
                    .split('|')
                    .map(|text| text.trim().to_owned())
                    .collect(),
            )
        });
        Self(rules.collect())
    }

    /// Iterates over all alternatives, each with its rule's name.
    pub fn alternatives(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .flat_map(|(name, all)| all.iter().map(move |text| (name.as_str(), text.as_str())))
    }

    /// Replaces each `%NAME` by a random alternative, of the rule `PREFIX.NAME` if there is one.
    pub fn expand(&self, text: &str, prefix: &str, random: &mut Random) -> String {
        let mut text = text.to_owned();
        while let Some((before, rest)) = text.split_once('%') {
            let end = rest.find(|letter| !matches!(letter, 'a'..='z' | '_'));
            let (name, after) = rest.split_at(end.unwrap_or(rest.len()));
            let rule = self.0.get(&format!("{prefix}.{name}")).or(self.0.get(name));
            let choice = rule.and_then(|rule| random.choose(rule));
            text = format!(
                "{before}{}{after}",
                choice.unwrap_or_else(|| panic!("no rule {name}"))
            );
        }
        text
    }
}
