use super::*;

#[test]
fn an_mtu_that_it_would_refuse_is_named() {
    let spec = |mtu| {
        VmSpec::parse(&format!(
            "name='v'\nmemory='1G'\nboot.kernel='/k'\n[[networks]]\ntap='t'\nmtu={mtu}"
        ))
        .unwrap()
    };
    check_mtu(&spec(1280)).unwrap();
    assert!(check_mtu(&spec(1279)).unwrap_err().contains("1280"));
}

#[test]
fn an_old_version_is_told_what_it_lacks() {
    let notice = |version: &str| outdated(&format!("cloud-hypervisor {version}"));
    assert!(notice("v48.0.0").unwrap().contains("PCI addresses"));
    assert!(
        notice("v52.1")
            .unwrap()
            .contains("live migration: install version 54")
    );
    assert!(notice("v53.1").unwrap().contains("for VMs with a NIC"));
    for current in ["v54.0", "v54.0-12-gabcdef-dirty", "v100.0", "my-branch"] {
        assert_eq!(notice(current), None, "{current}");
    }
}
