//! The `#[test]` attribute of `afield-runner`.

use proc_macro::TokenStream;
use quote::quote;
use syn::{ItemFn, Meta, parse_macro_input};

/// Registers a function as a test. Like the standard attribute, it honours `#[ignore]`.
#[proc_macro_attribute]
pub fn test(_: TokenStream, item: TokenStream) -> TokenStream {
    let mut function = parse_macro_input!(item as ItemFn);

    let ignore = function
        .attrs
        .extract_if(.., |attribute| attribute.path().is_ident("ignore"))
        .last();
    let reason = match ignore.map(|attribute| attribute.meta) {
        Some(Meta::NameValue(syn::MetaNameValue { value, .. })) => quote!(Some(#value)),
        Some(_) => quote!(Some("no reason given")),
        None => quote!(None),
    };

    let name = &function.sig.ident;
    quote! {
        #function
        ::afield_runner::register!(#name, #reason, #name);
    }
    .into()
}
