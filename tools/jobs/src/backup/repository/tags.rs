//! The ancestry of a backup as restic's tags. These have no commas, which restic takes for separators.

use unibody_state::{Ancestry, Place};

const UNCONFIRMED: &str = "unconfirmed";

pub(super) fn write(ancestry: &Ancestry) -> Vec<String> {
    let place = |Place { branch, count }: &Place| format!("{branch}.{count}");
    let values = [
        ("subject", ancestry.subject.clone()),
        ("branch", place(&ancestry.at)),
        ("home", ancestry.maker.clone()),
        ("since", ancestry.since.to_string()),
        ("past", Vec::from_iter(ancestry.past.iter().map(place)).join("+")),
        (
            "overruled",
            Vec::from_iter(ancestry.overruled.iter().map(place)).join("+"),
        ),
    ];
    let values = values.into_iter().filter(|(_, value)| !value.is_empty());
    let tags = values.map(|(key, value)| format!("{key}={value}"));
    tags.chain((!ancestry.confirmed).then(|| UNCONFIRMED.into()))
        .collect()
}

/// `None` if there is none, or if somebody has edited the tags.
pub(super) fn read<'a>(tags: impl Iterator<Item = &'a str> + Clone) -> Option<Ancestry> {
    let value = |key: &str| (tags.clone()).find_map(|tag| tag.strip_prefix(key)?.strip_prefix('='));
    let list = |key| value(key).unwrap_or_default().split_terminator('+');
    let place = |text: &str| {
        let (branch, count) = text.split_once('.')?;
        Some(Place {
            branch: branch.into(),
            count: count.parse().ok()?,
        })
    };
    let ancestry = Ancestry {
        subject: value("subject")?.into(),
        at: place(value("branch")?)?,
        maker: value("home")?.into(),
        since: value("since")?.parse().ok()?,
        confirmed: !tags.clone().any(|tag| tag == UNCONFIRMED),
        past: list("past").map(place).collect::<Option<_>>()?,
        overruled: list("overruled").map(place).collect::<Option<_>>()?,
    };
    (ancestry.is_valid() && !ancestry.maker.is_empty()).then_some(ancestry)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Repositories have these tags, so they must never change.
    const TAGS: [&str; 7] = [
        "subject=00000000000000aa",
        "branch=00000000000000b3.7",
        "home=00000000000000cc",
        "since=1799000000",
        "past=00000000000000b1.12+00000000000000b2.0",
        "overruled=00000000000000d1.3+00000000000000d2.4",
        "unconfirmed",
    ];

    #[test]
    fn the_tags_are_unchanged() {
        let ancestry = read(TAGS.into_iter()).unwrap();
        assert_eq!(
            (ancestry.at.count, ancestry.past[0].count, ancestry.confirmed),
            (7, 12, false)
        );
        assert_eq!(write(&ancestry), TAGS);
        assert!(read(TAGS[..4].iter().copied()).unwrap().confirmed);
        assert_eq!(read(["unibody", "vm", "site=0123"].into_iter()), None);
    }

    proptest! {
        #[test]
        fn edited_tags_give_a_valid_ancestry_or_none(which in 0..TAGS.len(), at in 0..50usize, text in "[0-9a-g.+=é]{0,3}") {
            let mut tags = TAGS.map(str::to_owned);
            let at = at.min(tags[which].len() - 1);
            tags[which].replace_range(at..=at, &text);
            if let Some(ancestry) = read(tags.iter().map(String::as_str)) {
                prop_assert_eq!(read(write(&ancestry).iter().map(String::as_str)), Some(ancestry));
            }
        }
    }
}
