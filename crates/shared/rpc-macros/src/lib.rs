//! The `#[interface]` macro, which generates RPC stubs from a trait.

mod model;
mod stubs;

use proc_macro::TokenStream;

/// Defines an RPC interface from a trait. See `afield_rpc`.
///
/// ```ignore
/// #[interface(name = "afield.node", version = 1)]
/// pub trait Node {
///     /// Answered when the program has been executed.
///     #[at_most_once]
///     #[later]
///     fn start(&self, spawn: Spawn) -> Result<(), SpawnError>;
///     #[at_least_once(timeout = "2s")]
///     fn statistics(&self) -> Statistics;
///     #[maybe]
///     fn kill(&self, pid: u32);
///     #[at_most_once]
///     fn fill(&self, #[inout] buffer: &mut Vec<u8>) -> u32;
/// }
/// ```
///
/// Every operation declares its semantics: `maybe`, `at_least_once` or `at_most_once`, optionally with a
/// `timeout` in `ms`, `s` or `min`. A `maybe` operation without a result is a one-way notification, delivered
/// in connection order. Arguments are passed by value; `#[inout]` arguments are also copied back if the call
/// succeeds.
///
/// For a trait `Node`, the macro generates:
///
/// * The server trait `Node`, with a type `Fault` for errors that end the connection. All its methods return
///   `Result<_, Self::Fault>`. Methods marked `#[later]` take an `Answer` as their last argument and may
///   reply at any time.
/// * `NodeClient<C: Caller>`. An operation with a reply gets the methods `name` (blocks), `name_then` (takes
///   a callback) and `begin_name` (returns a `Pending`). A notification gets only `name`, which sends it.
/// * `NODE_INTERFACE`, and `dispatch_node`, which executes an incoming request on a server.
#[proc_macro_attribute]
pub fn interface(attribute: TokenStream, item: TokenStream) -> TokenStream {
    let parsed = syn::parse::<model::Head>(attribute)
        .and_then(|head| syn::parse::<syn::ItemTrait>(item).and_then(|item| model::Model::read(head, item)));
    match parsed {
        Ok(model) => stubs::write(&model).into(),
        Err(error) => error.to_compile_error().into(),
    }
}
