//! Parses the quantities of Kubernetes, such as `512Mi`, `1.5G` and `1e9`.
//!
//! Source: Kubernetes API reference, "Quantity".

const SUFFIXES: [(&str, f64); 13] = [
    ("Ki", 1024.0),
    ("Mi", (1u64 << 20) as f64),
    ("Gi", (1u64 << 30) as f64),
    ("Ti", (1u64 << 40) as f64),
    ("Pi", (1u64 << 50) as f64),
    ("Ei", (1u64 << 60) as f64),
    ("m", 1e-3),
    ("k", 1e3),
    ("M", 1e6),
    ("G", 1e9),
    ("T", 1e12),
    ("P", 1e15),
    ("E", 1e18),
];

/// Returns the value of `text`, rounded up. Returns `None` if it is no quantity, is negative, or exceeds 2^63.
#[must_use]
pub fn parse_quantity(text: &str) -> Option<u64> {
    parse_scaled(text, 1.0)
}

/// Like [`parse_quantity`], in thousandths.
#[must_use]
pub fn parse_thousandths(text: &str) -> Option<u64> {
    parse_scaled(text, 1000.0)
}

fn parse_scaled(text: &str, scale: f64) -> Option<u64> {
    let with_suffix = SUFFIXES.iter().find_map(|(suffix, factor)| Some((text.strip_suffix(suffix)?, *factor)));
    let (number, factor) = with_suffix.unwrap_or((text, 1.0));
    // A number with a suffix has no exponent.
    let symbols = if with_suffix.is_some() { ".+" } else { ".+-eE" };
    if !number.chars().all(|c| c.is_ascii_digit() || symbols.contains(c)) {
        return None;
    }
    let value = (number.parse::<f64>().ok()? * (factor * scale)).ceil();
    (0.0..=i64::MAX as f64).contains(&value).then_some(value as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_quantities_of_the_reference_are_equal() {
        for (text, bytes) in [("128974848", 128_974_848), ("123Mi", 128_974_848), ("129e6", 129_000_000)] {
            assert_eq!(parse_quantity(text), Some(bytes), "{text}");
        }
        assert_eq!(parse_quantity("129M"), parse_quantity("129e6"));
        assert_eq!(parse_quantity("1.5Gi"), parse_quantity("1536Mi"));
        assert_eq!(parse_quantity("100m"), Some(1));
        for text in ["", "Mi", "1MB", "1K", "-1", "inf", "NaN", "1e3Mi", "1e30", "1 Gi"] {
            assert_eq!(parse_quantity(text), None, "{text}");
        }
    }
}
