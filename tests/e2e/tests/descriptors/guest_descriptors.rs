//! Descriptors that guests exchange without a connection: in datagrams, and with `pidfd_getfd`.

use afield_e2e::{Case, cases, script};

cases! {
    datagrams: with_script(Case::guest("python3 exchange.py datagrams /dev/zero"));
    datagram_to_home: with_script(Case::home("python3 exchange.py at_home $AF"));
    pidfd [everywhere]: with_script(Case::guest("python3 exchange.py pidfd /dev/zero"));
}

fn with_script(case: Case) -> Case {
    let text = script!("guest_descriptors/exchange.py");
    case.file("exchange.py", text).tools(&["python3"])
}
