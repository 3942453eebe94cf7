pids = (1..ARGV[0].to_i).map do |n|
  fork do
    File.write("started.#{Process.pid}", '')
    begin x = (1..100_000).reduce { |sum, i| (sum * 31 + i + n) % 1_000_003 } end until File.exist?('enough')
    puts "#{n} #{x}"
    exit n
  end
end
p(pids.map { |pid| Process.wait2(pid)[1].exitstatus })
