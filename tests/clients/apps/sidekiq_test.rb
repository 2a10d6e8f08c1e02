# frozen_string_literal: true

# Enqueues jobs at REDIS_URL for a running Sidekiq process, and checks the results through Sidekiq's API.

require_relative 'sidekiq_jobs'
require 'sidekiq/api'

# Waits until the block returns the expected value.
def await(expected)
  deadline = Time.now + 50
  until (found = yield) == expected
    raise "expected #{expected.inspect}, but found #{found.inspect}" if Time.now > deadline

    sleep 0.1
  end
end

numbers = ('10'..'29').to_a
Record.perform_in(1, 'scheduled')
cancelled = Record.perform_in(3600, 'cancelled')
Record.perform_bulk(numbers.zip)
Flaky.perform_async('retried')
Record.set(queue: 'unserved').perform_async('unserved')

await(['first attempt']) { Sidekiq::RetrySet.new.map { |job| job['error_message'] } }
Sidekiq::RetrySet.new.retry_all
Sidekiq::ScheduledSet.new.find_job(cancelled).delete
await([['unserved']]) { Sidekiq::Queue.new('unserved').map(&:args) }
Sidekiq::Queue.new('unserved').clear

# Sidekiq first looks for scheduled jobs 10 to 15 s after its start, and publishes statistics every 5 s.
await([*numbers, 'retried', 'scheduled']) { Sidekiq.redis { |redis| redis.lrange('recorded', 0, -1).sort } }
expected = { processed: 23, failed: 1, enqueued: 0, scheduled_size: 0, retry_size: 0, processes_size: 1 }
await(expected) do
  stats = Sidekiq::Stats.new
  expected.to_h { |name, _| [name, stats.public_send(name)] }
end
