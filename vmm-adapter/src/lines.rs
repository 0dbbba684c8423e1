//! Finds the line of a value in the text of a specification, for error messages.

use toml::de::{DeTable, DeValue};

/// The only keys of a specification whose values are lists.
const LISTS: [&str; 16] = [
    "tags",
    "boot.order",
    "nodes",
    "volumes",
    "cdroms",
    "publish",
    "networks",
    "networks.addresses",
    "networks.allow",
    "networks.ip",
    "networks.gateway",
    "networks.dns",
    "cloud_init.ssh_keys",
    "cloud_init.revoked.keys",
    "cloud_init.revoked.users",
    "machine.slots",
];

/// The number of the line that contains the byte at `offset`, counted from 1.
fn line(text: &str, offset: usize) -> usize {
    let before = text.as_bytes().iter().take(offset);
    before.filter(|byte| **byte == b'\n').count() + 1
}

/// The line of a key such as `volumes.queues`. `number` selects the item of a list, here the volume. If the key is missing,
/// the line of the table or item that it would belong to.
pub(crate) fn line_of(text: &str, field: &str, number: Option<usize>) -> Option<usize> {
    let root = DeTable::parse(text).ok()?;
    let (mut table, mut found) = (root.get_ref(), None);
    for part in field.split('.') {
        let Some((key, value)) = table.iter().find(|(key, _)| key.get_ref() == part) else {
            break;
        };
        found = Some(key.span().start);
        let value = match value.get_ref() {
            DeValue::Array(list) => {
                let Some(one) = list.get(number.unwrap_or(0)) else {
                    break;
                };
                found = Some(one.span().start);
                one.get_ref()
            }
            value => value,
        };
        let DeValue::Table(inner) = value else { break };
        table = inner;
    }
    Some(line(text, found?))
}

/// Finds an array at a key that takes none. Returns the key and its line. Serde would accept an array in place of a table,
/// with the values in the order of the fields, but in a specification it is a mistake.
pub(crate) fn stray_array(text: &str) -> Option<(String, usize)> {
    fn find(table: &DeTable<'_>, path: &str) -> Option<(String, usize)> {
        table.iter().find_map(|(key, value)| {
            let path = format!("{path}{}", key.get_ref());
            let found = || Some((path.clone(), key.span().start));
            match value.get_ref() {
                DeValue::Table(table) => find(table, &format!("{path}.")),
                DeValue::Array(list) if LISTS.contains(&path.as_str()) => {
                    list.iter().find_map(|one| match one.get_ref() {
                        DeValue::Table(table) => find(table, &format!("{path}.")),
                        DeValue::Array(_) => Some((path.clone(), one.span().start)),
                        _ => None,
                    })
                }
                DeValue::Array(_) => found(),
                _ => None,
            }
        })
    }
    let root = DeTable::parse(text).ok()?;
    let (field, offset) = find(root.get_ref(), "")?;
    Some((field, line(text, offset)))
}
