//! Runs a program both ways, finds the first difference that `differences.txt` does not allow, and shrinks it.

use std::collections::BTreeMap;
use std::fmt;

use super::grammar::lines_of;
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
}

impl Comparison {
    pub fn new(interpreter: Interpreter) -> Self {
        Self {
            interpreter,
            allowed: lines_of("differences.txt"),
            successes: BTreeMap::new(),
        }
    }

    pub fn allow_nothing(&mut self) {
        self.allowed.clear();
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
            match self.locate(&mut found) {
                Ok(differs) => return differs.then_some(found),
                Err(rest) => steps = rest,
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
            let is_failure =
                |result: &str| result.starts_with('E') && result != "EAGAIN" && result != "EINTR";
            if native == afield || is_failure(native) && is_failure(afield) {
                continue;
            }

            match self.treatment(found) {
                None => return Ok(true),
                Some("ignored") => {}
                Some("final") => break,
                Some("refused") => {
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
        let index = found.index;
        self.allowed.iter().find_map(|line| {
            let fields: Vec<_> = line.split(" ; ").collect();
            let [treatment, step, native, afield, ref earlier @ ..] = fields[..] else {
                panic!("too few fields: {line}");
            };
            let applies = matches(step, &found.steps[index])
                && matches(native, outcome(&found.native[index]))
                && matches(afield, outcome(&found.afield[index]))
                && earlier
                    .iter()
                    .all(|field| found.steps[..index].iter().any(|step| matches(field, step)));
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
