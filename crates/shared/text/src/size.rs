//! Parses sizes such as `8G`, `8gb`, `8 GiB` and `1.5G`. All units are powers of 1024.

/// Returns the number of bytes that `text` stands for.
///
/// # Errors
/// Describes why `text` is not a size. A positive number without a unit is rejected if it is below
/// `bare_min`, because the unit was probably forgotten.
pub fn parse(text: &str, bare_min: u64) -> Result<u64, String> {
    let text = text.trim();
    let wrong = || format!("`{}` is not a size such as 500M or 4G", crate::printable(text));
    let number = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit = text[number.len()..].to_ascii_lowercase();
    let shift = match unit.as_str() {
        "" | "b" => 0,
        "k" | "kb" | "ki" | "kib" => 10,
        "m" | "mb" | "mi" | "mib" => 20,
        "g" | "gb" | "gi" | "gib" => 30,
        "t" | "tb" | "ti" | "tib" => 40,
        _ => return Err(wrong()),
    };
    let number = number.trim_end();
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u64 = format!("{whole}{fraction}").parse().map_err(|_| wrong())?;
    let scale = 10_u128.checked_pow(fraction.len() as u32).ok_or_else(wrong)?;
    let bytes = u64::try_from((u128::from(digits) << shift) / scale).map_err(|_| wrong())?;
    if unit.is_empty() && digits > 0 && (bytes < bare_min || scale > 1) {
        return Err(format!(
            "{number} without a unit means bytes: did you mean {number}M or {number}G?"
        ));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_agree() {
        let mut random = afield_fuzz::Random::new(1);
        for _ in 0..10_000 {
            let (quarters, power) = (random.below(1 << 20), random.below(4));
            let (space, suffix) = (random.pick(&["", " "]), random.pick(&["", "B", "b", "iB", "i"]));
            let unit = &random.pick(&["KMGT", "kmgt"])[power..=power];
            let text = format!("{}{space}{unit}{suffix}", quarters as f64 / 4.0);
            assert_eq!(
                parse(&text, u64::MAX),
                Ok((quarters as u64) << (10 * power + 8)),
                "{text}"
            );
        }
    }

    #[test]
    fn doubtful_sizes_are_refused() {
        for text in [
            "",
            "G",
            "-1G",
            "1,5G",
            "1.2.3G",
            "1e3",
            "8X",
            "99999999999T",
            "8",
            "2000.5",
        ] {
            assert!(parse(text, 1024).is_err(), "{text}");
        }
        assert_eq!(
            ["0", "8B", "1024"].map(|text| parse(text, 1024)),
            [Ok(0), Ok(8), Ok(1024)]
        );
    }
}
