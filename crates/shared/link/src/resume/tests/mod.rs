mod lanes;
mod rest;
mod simulation;
mod simulator;
mod slow_links;
