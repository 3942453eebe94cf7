//! Finds the escape sequences that a terminal answers, such as the query for the cursor's position.

const BELL: u8 = 0x07;
const ENQUIRY: u8 = 0x05;
const ESCAPE: u8 = 0x1b;

/// The position in a terminal's output. A sequence may span several writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Scanner {
    #[default]
    Text,
    Escape,
    /// In a control sequence, with its first and latest byte after `ESC [`.
    Control(Option<u8>, u8),
    /// In a string that `ESC` and `kind` have begun.
    String {
        kind: u8,
        last: u8,
        is_query: bool,
    },
    /// After the `ESC` that ends a string with a query.
    QueryEnd,
}

impl Scanner {
    /// Returns whether `output` completes a query.
    pub fn scan(&mut self, output: &[u8]) -> bool {
        output.iter().fold(false, |found, &byte| self.step(byte) | found)
    }

    fn step(&mut self, byte: u8) -> bool {
        let (next, ends_query) = match (*self, byte) {
            (Self::QueryEnd, _) => (Self::Text, true),
            (Self::String { is_query: true, .. }, ESCAPE) => (Self::QueryEnd, false),
            (_, ESCAPE) => (Self::Escape, false),
            (Self::Text, _) => (Self::Text, byte == ENQUIRY),

            (Self::Escape, b'[') => (Self::Control(None, 0), false),
            (Self::Escape, b']' | b'P' | b'_') => (
                Self::String {
                    kind: byte,
                    last: 0,
                    is_query: false,
                },
                false,
            ),
            (Self::Escape, _) => (Self::Text, byte == b'Z'),

            (Self::Control(first, _), ..b'@') => (Self::Control(first.or(Some(byte)), byte), false),
            (Self::Control(first, last), _) => (Self::Text, is_control_query(first, last, byte)),

            (Self::String { is_query, .. }, BELL) => (Self::Text, is_query),
            (Self::String { kind, last, is_query }, _) => {
                // Colors and the clipboard; settings and capabilities; kitty's graphics.
                let is_query = is_query
                    || matches!(
                        (kind, last, byte),
                        (b']', b';', b'?') | (b'P', b'$' | b'+', b'q') | (b'_', 0, b'G')
                    );
                (
                    Self::String {
                        kind,
                        last: byte,
                        is_query,
                    },
                    false,
                )
            }
        };
        *self = next;
        ends_query
    }
}

/// See "XTerm Control Sequences".
fn is_control_query(first: Option<u8>, last: u8, command: u8) -> bool {
    match command {
        b'n' | b'x' => true,
        // With `?`, this sets the cursor of the Linux console.
        b'c' => first != Some(b'?'),
        // 22 and 23 only save and restore the title.
        b't' => first == Some(b'1'),
        b'q' => first == Some(b'>'),
        b'm' | b'S' => first == Some(b'?'),
        b'u' => first == Some(b'?') || last == b'$',
        b'p' | b'w' => last == b'$',
        b'y' => last == b'*',
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::Scanner;

    #[test]
    fn a_query_is_found_at_its_end_wherever_it_is_split() {
        let drawing = "text \x1b[1;31m\x1b[?25l\x1b[2K\x1b[u\x1b[2 q\x1b[22;0;0t\x1b]0;why?\x07\x1b]8;;http://a/?b\x1b\\";
        for query in "[6n [c [>0c [18t [?u [>q [?2026$p ]11;?\x07 ]10;?\x1b\\ P+q544e\x1b\\ Z".split(' ') {
            let output = format!("{drawing}\x1b{query}").into_bytes();
            for split in 0..output.len() {
                let (mut scanner, (start, end)) = (Scanner::default(), output.split_at(split));
                assert!(!scanner.scan(start) && scanner.scan(end), "{query:?} at {split}");
                assert!(!scanner.scan(drawing.as_bytes()), "after {query:?}");
            }
        }
    }
}
