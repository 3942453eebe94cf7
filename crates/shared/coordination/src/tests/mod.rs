mod agreement;
mod conversations;
mod mail;
mod network;
mod simulation;
