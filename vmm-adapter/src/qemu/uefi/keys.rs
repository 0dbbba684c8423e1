//! Adds Microsoft's certificates of 2023 to the variables of a new VM. Debian 12 and 13 enrol only those of 2011, which have expired.
//!
//! A certificate is added only beside its predecessor, so a template with an operator's own keys stays as it is. The variables of a
//! VM that has run are never changed: its TPM has measured them, and BitLocker would ask for the recovery key.
//!
//! The file is a firmware volume of EDK II with a store of authenticated variables. The store is a log: a change appends a record,
//! and marks the former one as deleted. A guest has written the variables that [`outdated`] reads, so no length in them is trusted.

use std::ops::Range;

/// Where a firmware volume has the length of its header, and the bytes of the store's header, which follows that.
const VOLUME_HEADER_LENGTH: usize = 0x30;
const STORE_HEADER: usize = 28;
/// The first bytes of a record, the bytes of its header, and the places of its fields.
const RECORD_MAGIC: [u8; 2] = [0xaa, 0x55];
const RECORD_HEADER: usize = 60;
const STATE: usize = 2;
const NAME_LENGTH: usize = 36;
const DATA_LENGTH: usize = 40;
const VENDOR: usize = 44;
/// The states of a record.
const VALID: u8 = 0x3f;
const DELETED: u8 = 0x3c;
/// Flash that has not been written.
const ERASED: u8 = 0xff;

type Guid = [u8; 16];

/// A GUID as UEFI stores it: the first three fields are little-endian.
const fn guid(written: u128) -> Guid {
    let [a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p] = written.to_be_bytes();
    [d, c, b, a, f, e, h, g, i, j, k, l, m, n, o, p]
}

const AUTHENTICATED_STORE: Guid = guid(0xaaf32c78_947b_439a_a180_2e144ec37792);
/// The type of a list of certificates, and the owner of its entry.
const X509: Guid = guid(0xa5c059a1_94e4_4aa7_87b5_ab155c2bf072);
const MICROSOFT: Guid = guid(0x77fa9abd_0359_4d32_bd60_28f4e78f784b);

/// The name and the vendor of a variable.
type Variable = (&'static str, Guid);

/// Who may sign programs, and who may change that.
const DB: Variable = ("db", guid(0xd719b2cb_3d3a_4596_a3bc_dad00e67656f));
const KEK: Variable = ("KEK", guid(0x8be4df61_93ca_11d2_aa0d_00e098032b8c));

/// A certificate that replaces another.
struct Successor {
    variable: Variable,
    name: &'static str,
    predecessor: &'static str,
    certificate: &'static [u8],
}

const SUCCESSORS: [Successor; 3] = [
    Successor {
        variable: DB,
        name: "Windows UEFI CA 2023",
        predecessor: "Microsoft Windows Production PCA 2011",
        certificate: include_bytes!("certificates/windows-uefi-ca-2023.der"),
    },
    Successor {
        variable: DB,
        name: "Microsoft UEFI CA 2023",
        predecessor: "Microsoft Corporation UEFI CA 2011",
        certificate: include_bytes!("certificates/microsoft-uefi-ca-2023.der"),
    },
    Successor {
        variable: KEK,
        name: "Microsoft Corporation KEK 2K CA 2023",
        predecessor: "Microsoft Corporation KEK CA 2011",
        certificate: include_bytes!("certificates/microsoft-kek-2k-ca-2023.der"),
    },
];

/// The present record of a variable, and the space behind the last record of its store.
struct Found {
    record: usize,
    data: Range<usize>,
    free: Range<usize>,
}

fn number(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize)
}

fn stored_name(name: &str) -> Vec<u8> {
    name.encode_utf16()
        .chain([0])
        .flat_map(u16::to_le_bytes)
        .collect()
}

fn find(file: &[u8], (name, vendor): Variable) -> Option<Found> {
    let store = usize::from(u16::from_le_bytes(
        *file.get(VOLUME_HEADER_LENGTH..)?.first_chunk()?,
    ));
    file.get(store..)?.strip_prefix(&AUTHENTICATED_STORE)?;
    let file = file.get(..store + number(file, store + size_of::<Guid>())?)?;
    let (mut at, mut found, name) = (store + STORE_HEADER, None, stored_name(name));
    while let Some(header) = file
        .get(at..at + RECORD_HEADER)
        .filter(|header| header.starts_with(&RECORD_MAGIC))
    {
        let begin = at + RECORD_HEADER + number(header, NAME_LENGTH)?;
        let data = begin..begin + number(header, DATA_LENGTH)?;
        file.get(data.clone())?;
        let next = data.end.next_multiple_of(4);
        if header[STATE] == VALID && header[VENDOR..] == vendor && file[at + RECORD_HEADER..begin] == name {
            found = Some((at, data));
        }
        at = next;
    }
    let ((record, data), free) = (found?, at..file.len());
    Some(Found { record, data, free })
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

impl Successor {
    /// Its variable, if that has the predecessor and lacks this.
    fn lacking_in(&self, file: &[u8]) -> Option<Found> {
        find(file, self.variable).filter(|found| {
            let data = &file[found.data.clone()];
            contains(data, self.predecessor.as_bytes()) && !contains(data, self.certificate)
        })
    }

    /// A signature list with this certificate alone.
    fn list(&self) -> Vec<u8> {
        let entry = (MICROSOFT.len() + self.certificate.len()) as u32;
        // Those of the whole list, of a further header, and of an entry.
        let lengths = [X509.len() as u32 + 12 + entry, 0, entry].map(u32::to_le_bytes);
        [&X509, lengths.as_flattened(), &MICROSOFT, self.certificate].concat()
    }

    /// Changes nothing if it is not needed, or if there is no room.
    fn enrol(&self, file: &mut [u8]) -> Option<()> {
        let Found { record, data, free } = self.lacking_in(file)?;
        let list = self.list();
        let mut new = [&file[record..data.end], &list].concat();
        new[DATA_LENGTH..VENDOR].copy_from_slice(&((data.len() + list.len()) as u32).to_le_bytes());
        let room = file.get_mut(free)?.get_mut(..new.len())?;
        room.iter()
            .all(|byte| *byte == ERASED)
            .then(|| room.copy_from_slice(&new))?;
        file[record + STATE] = DELETED;
        Some(())
    }
}

/// Adds the certificates to a firmware's template. One that cannot be added is reported by [`outdated`].
pub(crate) fn enrol(template: &mut [u8]) {
    for successor in &SUCCESSORS {
        successor.enrol(template);
    }
}

/// A notice if the variables of a VM lack a certificate.
pub(crate) fn outdated(vm: &str, variables: &[u8]) -> Option<String> {
    let lacking = SUCCESSORS
        .iter()
        .filter(|one| one.lacking_in(variables).is_some());
    let lacking = Vec::from_iter(lacking.map(|one| one.name)).join(", ");
    (!lacking.is_empty()).then(|| {
        format!(
            "its keys for Secure Boot lack {lacking}, so newer boot loaders or updates of the keys may be refused. New variables have them, \
             but no boot entries: suspend BitLocker, create a volume of 4M, name it in boot.variables with `unibody vm edit {vm}`, and reboot the VM"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A store with these records, and so many free bytes.
    fn template(records: &[(Variable, u8, &str)], free: usize) -> Vec<u8> {
        let mut log = Vec::new();
        for ((name, vendor), state, data) in records {
            let name = stored_name(name);
            let lengths = [name.len(), data.len()].map(|length| (length as u32).to_le_bytes());
            let start = [0xaa, 0x55, *state, 0, 0x27];
            log.extend(
                [
                    &start,
                    &[0; 31][..],
                    lengths.as_flattened(),
                    vendor,
                    &name,
                    data.as_bytes(),
                ]
                .concat(),
            );
            log.resize(log.len().next_multiple_of(4), ERASED);
        }
        log.resize(log.len() + free, ERASED);
        let mut volume = [0; 0x48];
        volume[0x30] = 0x48;
        let length = (28 + log.len() as u32).to_le_bytes();
        // The firmware's spare area follows the store.
        [
            &volume[..],
            &AUTHENTICATED_STORE,
            &length,
            &[0; 8],
            &log,
            &[ERASED; 8192],
        ]
        .concat()
    }

    const BOTH: &str = "Microsoft Windows Production PCA 2011, Microsoft Corporation UEFI CA 2011";

    fn of_2011(free: usize) -> Vec<u8> {
        let kek = "Microsoft Corporation KEK CA 2011";
        template(
            &[(DB, DELETED, "former"), (KEK, VALID, kek), (DB, VALID, BOTH)],
            free,
        )
    }

    fn enrolled(mut file: Vec<u8>) -> Vec<u8> {
        enrol(&mut file);
        file
    }

    #[test]
    fn each_certificate_of_2011_gets_its_successor_once() {
        let old = of_2011(1 << 16);
        let notice = outdated("a", &old).unwrap();
        assert!(SUCCESSORS.iter().all(|one| notice.contains(one.name)), "{notice}");
        assert!(
            SUCCESSORS
                .iter()
                .all(|one| contains(one.certificate, one.name.as_bytes()))
        );

        let new = enrolled(old.clone());
        assert_eq!((new.len(), outdated("a", &new)), (old.len(), None));
        let [windows, others, _] = SUCCESSORS.map(|one| one.list());
        assert!(new[find(&new, DB).unwrap().data] == [BOTH.as_bytes(), &windows, &others].concat());
        assert_eq!(number(&windows, 16), Some(windows.len()));
        assert_eq!(new[find(&old, DB).unwrap().record + STATE], DELETED);
        assert!(enrolled(new.clone()) == new);
    }

    #[test]
    fn an_operator_who_does_not_trust_microsoft_gets_no_key_and_no_notice() {
        let other = ("db", MICROSOFT);
        let own = [
            (DB, VALID, "ours"),
            (DB, DELETED, BOTH),
            (other, VALID, BOTH),
            (KEK, VALID, "ours"),
        ];
        let own = template(&own, 1 << 16);
        assert!(enrolled(own.clone()) == own && outdated("a", &own).is_none());
    }

    #[test]
    fn a_full_store_stays_as_it_is_and_keeps_its_notice() {
        let full = of_2011(1000);
        assert!(enrolled(full.clone()) == full && outdated("a", &full).is_some());
    }

    #[test]
    fn no_damage_breaks_the_reader() {
        let whole = of_2011(64);
        for at in 0..whole.len() - 8192 {
            assert_eq!(outdated("a", &whole[..at]), None);
            for byte in [0, 1, 0xff] {
                let mut damaged = whole.clone();
                damaged[at] = byte;
                assert_eq!(enrolled(damaged).len(), whole.len());
            }
        }
    }
}
