//! Runs a program both ways, finds the first difference that `differences.txt` does not allow, and shrinks it.

use std::collections::BTreeMap;
use std::fmt;

use super::grammar::lines_of;
use super::history;
use super::interpreter::{Interpreter, MISSING, operation};

pub struct Difference {
    steps: Vec<String>,
    native: Vec<String>,
    afield: Vec<String>,
    index: usize,
}

impl Difference {
    /// Describes the differing step without its arguments and data.
    pub fn symptom(&self) -> String {
        let (native, afield) = (
            outcome(&self.native[self.index]),
            outcome(&self.afield[self.index]),
        );
        format!("{}: {native}, but {afield}", operation(&self.steps[self.index]))
    }

    /// Tells shrunk differences apart.
    pub fn signature(&self) -> String {
        let operations: Vec<_> = self.steps[..self.index]
            .iter()
            .map(|step| operation(step))
            .collect();
        format!("{} {}", operations.join(" "), self.symptom())
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for ((step, native), afield) in self.steps.iter().zip(&self.native).zip(&self.afield) {
            match native == afield {
                true => writeln!(f, "{step}  # {native}")?,
                false => writeln!(f, "{step}  # NATIVE {native}, AFIELD {afield}")?,
            }
        }
        Ok(())
    }
}

fn outcome(result: &str) -> &str {
    if result.starts_with('E') || result == MISSING {
        result
    } else {
        "ok"
    }
}

/// Disables a step, but keeps its turn and the other steps' indexes.
fn skip(step: &mut String) {
    *step = format!("{} nothing", step.split(' ').next().unwrap_or_default());
}

pub struct Comparison {
    pub interpreter: Interpreter,
    allowed: Vec<String>,
    /// How often each operation has succeeded both ways.
    pub successes: BTreeMap<String, u64>,
    /// How often each has succeeded only natively.
    pub refusals: BTreeMap<String, u64>,
    /// The number of programs whose remaining steps were not compared.
    pub abandoned: usize,
}

impl Comparison {
    pub fn new(interpreter: Interpreter) -> Self {
        Self {
            interpreter,
            allowed: lines_of("differences.txt"),
            successes: BTreeMap::new(),
            refusals: BTreeMap::new(),
            abandoned: 0,
        }
    }

    pub fn allow_only_error_numbers(&mut self) {
        self.allowed.retain(|rule| rule.starts_with("errno"));
    }

    pub fn check(&mut self, steps: &[String]) -> Option<Difference> {
        let mut steps = steps.to_vec();
        loop {
            self.skip_blocking(&mut steps);
            let native = self.interpreter.run("native", &steps);
            assert!(
                !native.iter().any(|result| result == MISSING),
                "the native run fails: {steps:#?} {native:?}"
            );

            let afield = self.interpreter.run("afield", &steps);
            let mut found = Difference {
                steps,
                native,
                afield,
                index: 0,
            };
            let counted = self.successes.clone();
            match self.locate(&mut found) {
                Ok(differs) => return differs.then_some(found),
                Err(rest) => (steps, self.successes) = (rest, counted),
            }
        }
    }

    /// Disables the steps that block natively, and returns whether there were any.
    fn skip_blocking(&mut self, steps: &mut [String]) -> bool {
        let results = self.interpreter.run("probe", steps);
        let blocked = steps
            .iter_mut()
            .zip(results)
            .filter(|(_, result)| result == "blocked");
        let has_any = blocked.map(|(step, _)| skip(step)).count() > 0;
        if has_any {
            self.skip_blocking(steps);
        }
        has_any
    }

    /// Advances `found.index` to the first difference, and returns whether there is one. If a refusal makes later steps
    /// block, fails with the program to try instead.
    fn locate(&mut self, found: &mut Difference) -> Result<bool, Vec<String>> {
        let mut effective = found.steps.clone();
        for index in 0..effective.len() {
            found.index = index;
            let (native, afield) = (&found.native[index], &found.afield[index]);
            if native == afield && outcome(native) == "ok" {
                *self
                    .successes
                    .entry(operation(&effective[index]).to_owned())
                    .or_default() += 1;
            }
            if native == afield {
                continue;
            }

            match self.treatment(found) {
                None => return Ok(true),
                Some("ignored" | "errno") => {}
                Some("final") => {
                    self.abandoned += 1;
                    break;
                }
                Some("refused") => {
                    *self
                        .refusals
                        .entry(operation(&effective[index]).to_owned())
                        .or_default() += u64::from(outcome(native) == "ok");
                    skip(&mut effective[index]);
                    if self.skip_blocking(&mut effective) {
                        return Err(effective);
                    }
                    found.native = self.interpreter.run("native", &effective);
                }
                Some(other) => panic!("no treatment {other}"),
            }
        }
        Ok(false)
    }

    fn treatment(&self, found: &Difference) -> Option<&str> {
        let matches = |field: &str, text: &str| {
            field
                .split('|')
                .map(str::trim)
                .any(|part| part == "*" || part.split(' ').all(|word| text.contains(word)))
        };
        let is_result = |field: &str, result: &str| {
            field
                .split(" | ")
                .any(|name| name == "*" || name == outcome(result))
        };
        let index = found.index;
        let histories = history::of_last(&found.steps[..=index]);

        self.allowed.iter().find_map(|line| {
            let fields: Vec<_> = line.split(" ; ").collect();
            let [treatment, step, native, afield, ref earlier @ ..] = fields[..] else {
                panic!("too few fields: {line}");
            };
            let meets = |events: &Vec<&str>| {
                earlier
                    .iter()
                    .all(|field| events.iter().any(|event| matches(field, event)))
            };
            let applies = matches(step, &found.steps[index])
                && is_result(native, &found.native[index])
                && is_result(afield, &found.afield[index])
                && found.afield[index] != MISSING
                && (earlier.is_empty() || histories.iter().any(meets));
            applies.then_some(treatment)
        })
    }

    /// Removes ever shorter runs of steps, as long as the symptom stays.
    pub fn shrink(&mut self, mut found: Difference) -> Difference {
        // Each attempt could take until the timeout.
        if found.afield[found.index] == MISSING {
            return found;
        }

        self.try_without(found.index + 1..found.steps.len(), &mut found);
        for length in [16, 4, 1] {
            for start in (0..found.index).step_by(length).rev() {
                self.try_without(start..found.index.min(start + length), &mut found);
            }
        }
        found
    }

    fn try_without(&mut self, range: std::ops::Range<usize>, found: &mut Difference) {
        let is_kept = |(index, step): &(usize, String)| {
            !range.contains(index) || ["start", "wait"].contains(&operation(step))
        };
        let steps: Vec<_> = found
            .steps
            .iter()
            .cloned()
            .enumerate()
            .filter(is_kept)
            .map(|(_, step)| step)
            .collect();
        if steps.len() < found.steps.len()
            && let Some(smaller) = self.check(&steps)
            && smaller.symptom() == found.symptom()
        {
            *found = smaller;
        }
    }
}
