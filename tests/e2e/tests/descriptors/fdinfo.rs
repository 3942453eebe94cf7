//! `/proc/self/fdinfo` of objects that are held at home.

use afield_e2e::{Case, cases};

cases! {
    objects [everywhere]: Case::program("fdinfo");
}
