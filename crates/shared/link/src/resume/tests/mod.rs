mod lanes;
mod simulation;
mod simulator;
