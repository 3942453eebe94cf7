mod agreement;
mod circuits;
mod conversations;
mod mail;
mod network;
mod simulation;
