//! Reissuing and revoking with an [`CertificateAuthority`].

use super::pki::*;
use super::*;

#[test]
fn a_replaced_certificate_can_be_revoked() {
    for predates_archive in [false, true] {
        let (directory, ours) = authority();
        let revoked = Some(ours.revoke(&[]).unwrap());
        let files = Files { revoked, ..ours.client("ada.l", later()).unwrap() };
        let (old, file) = (read(files.clone()), certificate(&files));
        assert!(ours.predecessors(&file).unwrap().is_empty());
        if predates_archive {
            fs::remove_dir_all(directory.path().join("issued")).unwrap();
        }
        ours.client("ada.l", later()).unwrap();
        assert_eq!(fs::read_dir(directory.path().join("issued/client-ada.l")).unwrap().count(), 2);
        ours.revoke(&ours.predecessors(&file).unwrap()).unwrap();
        assert_eq!(read(files).own_name(), Ok(CertIdentity::User("ada.l".into())));
        old.reload_checked(|_| Err("keep the old certificate".into())).unwrap_err();
        assert_eq!(old.own_name(), Err("it is revoked".into()));
    }
}

#[test]
fn revoking_tells_cas_apart_by_key_and_continues_the_numbering() {
    let ([ca, other], directory) = ([later(); 2].map(Cert::root), Directory::new());
    let crls = ca.crl(4096, &[]) + &other.crl(1, &[7]);
    let files = directory.files(&[], &[&ca, &other], Some(&crls));
    let node = read(files.clone());
    directory.write("ca.key", format!("\u{feff}{}", ca.key.serialize_pem()));
    let ours = CertificateAuthority::open(directory.0.path()).unwrap();
    let revoke = |chain: &[&Cert]| ours.revoke(&[directory.write("user.crt", bundle(chain))]);
    let (ada, bob) = (ca.issue("ada", 2, later()), other.issue("bob", 7, later()));
    assert_has(&revoke(&[&bob]).unwrap_err(), "another CA");
    assert_has(&revoke(&[&ca, &ada]).unwrap_err(), "wrong order");
    revoke(&[&ada]).unwrap();
    node.reload().unwrap();
    assert_eq!(Certificates::revocation_warnings(&[&node], SystemTime::now()), [].into());
    let restarted = read(files);
    for user in [&ada, &bob] {
        assert_eq!(verify(&restarted, &[user]), Err("it is revoked".into()));
    }
    assert!(verify(&restarted, &[&ca.issue("eve", 7, later())]).is_ok());
}
