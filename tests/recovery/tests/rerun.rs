//! Running the programs of a lost node again.
