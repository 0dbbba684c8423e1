//! Certificates and keys in the forms in which people have them.

use unibody_harness::{Plan, skip, tool, wait};

const FILES: &str = r#"
make() { name=$1; shift; openssl req -x509 -nodes -newkey rsa:2048 -subj /CN=$name -keyout $name.key -out $name.pem "$@"; }
make root; make middle -CA root.pem -CAkey root.key
make leaf -CA middle.pem -CAkey middle.key -addext subjectAltName=DNS:own.example -addext basicConstraints=CA:FALSE
make odd -newkey ec -pkeyopt ec_paramgen_curve:P-521 -addext subjectAltName=DNS:own.example
echo 'grüß dich' >phrase
(printf %s "$(cat leaf.pem)"; cat middle.pem) >joined
(cat leaf.pem; printf '\357\273\277'; cat middle.pem) | sed 's/$/\r/' >marked
cat middle.pem leaf.key leaf.pem | iconv -t UTF-16 >wide
pfx='openssl pkcs12 -export -in leaf.pem -certfile middle.pem -inkey leaf.key -passout file:phrase'; $pfx -out new.pfx; $pfx -legacy -out old.pfx
openssl crl2pkcs7 -nocrl -certfile middle.pem -certfile leaf.pem -outform DER -out chain.p7b
openssl pkey -in leaf.key -outform DER -out der.key
openssl pkey -in leaf.key -aes256 -passout file:phrase -out locked.key
openssl rsa -in leaf.key -traditional -aes256 -passout file:phrase -out old.key
head -c -100 joined >cut"#;

#[test]
fn each_form_is_served_with_its_intermediate_or_refused_with_its_cause() {
    if let Err(why) = tool("openssl", "openssl") {
        return skip(why);
    }
    let cluster = Plan::with(&[]).start(1, 0);
    cluster.shell(FILES);
    let set = |line: &str| {
        cluster
            .command(1, &["certificate", "set"])
            .args(line.split(' '))
            .current_dir(cluster.str(""))
            .output()
            .unwrap()
    };
    let connect = format!(
        "openssl s_client -connect {} -servername own.example -CAfile root.pem </dev/null || true",
        cluster.address(1)
    );
    let is_trusted = || {
        let said = cluster.shell(&connect);
        said.contains("Verification: OK") && said.contains("middle")
    };
    for files in [
        "joined der.key",
        "marked locked.key",
        "wide",
        "new.pfx",
        "old.pfx",
        "chain.p7b old.key",
    ] {
        let output = set(&format!("{files} --passphrase-file phrase"));
        assert!(output.status.success(), "{files}: {output:?}");
        wait(files, || is_trusted().then_some(()));
        cluster.run(1, &["certificate", "delete"]);
        wait("it is removed", || (!is_trusted()).then_some(()));
    }
    for (files, why) in [
        ("new.pfx", "needs a passphrase"),
        ("cut leaf.key", "cut off"),
        ("odd.pem odd.key", "P-384"),
        ("joined", "key"),
    ] {
        let output = set(files);
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(why),
            "{files}: {output:?}"
        );
    }
}
