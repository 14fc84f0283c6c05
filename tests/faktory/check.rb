# Runs the scenario described in tests/faktory/run with the gem faktory_worker_ruby. The gem does
# not support PUSHB, so all jobs are pushed individually.
require "faktory"
require "time"

producer = Faktory::Client.new
due = Time.now + 1
%w[later fail one twö].each do |word|
  at = due.utc.iso8601(6) if word == "later"
  producer.push({"jid" => SecureRandom.hex(12), "jobtype" => "Check", "queue" => "ruby", "args" => [word], "retry" => 0, "at" => at})
end
producer.pause_queues("ruby")
producer.resume_queues("ruby")

Faktory::Client.worker!
fetcher, reporter = Faktory::Client.new, Faktory::Client.new
raise "BEAT was rejected" unless fetcher.beat == "OK"
seen = []
while seen.size < 4
  job = fetcher.fetch("ruby") or next
  seen << job["args"].first
  raise "a scheduled job ran early" if seen.last == "later" && Time.now < due - 0.05
  (seen.last == "fail") ? reporter.fail(job["jid"], RuntimeError.new("intentional failure")) : reporter.ack(job["jid"])
end
raise "unexpected jobs: #{seen}" unless seen.sort == %w[fail later one twö]
totals = producer.info["faktory"]
raise "unexpected totals: #{totals}" unless totals.values_at("total_processed", "total_failures") == [4, 1]
fetcher.beat("terminate")
producer.flush
[producer, fetcher, reporter].each(&:close)
