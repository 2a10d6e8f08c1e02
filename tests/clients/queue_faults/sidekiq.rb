# frozen_string_literal: true

# A producer for load.py, or a worker if Sidekiq loads this file.

require 'json'
require 'sidekiq'

def report(*words)
  $stdout.syswrite("#{words.join(' ')}\n")
end

# Takes as long as the job in bullmq.js.
class Job
  include Sidekiq::Worker

  def perform(number)
    sleep 0.1
    report('completed', number)
  end
end

def enqueue(number)
  Job.perform_async(number)
  report('acknowledged', number)
rescue Redis::BaseError => e
  warn e.message
  sleep 0.1
  report('failed', number)
end

address = JSON.parse(ENV.fetch('QUEUE_ADDRESS'), symbolize_names: true)
address[:connect_timeout] = 1 unless ENV.key?('QUEUE_DEFAULTS')
# With Sentinel, redis-rb takes the primary's name as the host.
Sidekiq.redis = { host: address.delete(:name), size: 13, **address }
Sidekiq.logger = Sidekiq::Logger.new($stderr, level: :warn)
Redis.silence_deprecations = true

if Sidekiq.server?
  Sidekiq.on(:startup) { report('ready') }
else
  Thread.abort_on_exception = true
  report('ready')
  $stdin.each_line(chomp: true) { |number| Thread.new { enqueue(number) } }
end
