# The same as app.py, with Rails and the retry loop of docs/applications/frameworks.md: ruby app.rb URL
require "active_record"
require "retry_rails"

class Told < ActiveRecord::Base
  self.table_name = "told"
end

ActiveRecord::Base.establish_connection(ARGV[0])
$stdout.sync = true
(1..).each do |number|
  with_retry do
    Told.create!(app: "rails", number: number)
    Told.transaction(requires_new: true) { Told.find_by!(app: "rails") && sleep(0.01) }
  end
  puts "#{(Time.now.to_f * 1000).to_i} #{number} ok"
  sleep 0.01
end
