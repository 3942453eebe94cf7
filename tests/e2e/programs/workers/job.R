count <- as.integer(commandArgs(TRUE)[1])
work <- function(n) {
  file.create(paste0("started.", Sys.getpid()))
  repeat {
    x <- 0
    for (i in 1:100000) x <- (x * 31 + i + n) %% 1000003
    if (file.exists("enough")) return(x)
  }
}
print(unlist(parallel::mclapply(1:count, work, mc.cores = count)))
